# shellcheck shell=bash
# The cases of permissions.rs. They run on a host whose service is running.
set -x
umask 027
cd /run/fyrd || exit

eventually() { timeout 60 sh -c "until $1; do sleep 0.1; done"; }
can_read() { runuser -u "$1" -- cat "$2"; }
restart() { systemctl reset-failed fyrd && systemctl restart fyrd; }
validate() { runuser -u fyrd -- fyrd validate "$@" 2>&1 || true; }

# is_logged TIMES PATTERN
is_logged() { eventually "[ \$(journalctl -u fyrd | grep -c '$2') = $1 ]"; }

# template NAME OWNER GROUP MODE: adds a template whose output file exists.
template() {
    install -o "$2" -g "$3" -m "$4" /dev/null "$1"
    echo "{\"templates\": [{\"src\": \"/etc/fyrd/t.j2\", \"dst\": \"$PWD/$1\", \"min\": 0}]}" >"/etc/fyrd/${1##*/}.json"
}

# render TEXT FILE...
render() {
    echo "$1" >/etc/fyrd/t.j2
    systemctl reload fyrd
    for file in "${@:2}"; do
        eventually "grep -x $1 $file"
    done
}

# in_handler COMMAND: runs a command in an event handler, and fails if that does.
in_handler() {
    rm -f status
    echo '{"event_handlers": ["user:run=sh; echo $? >/run/fyrd/status"]}' >/etc/fyrd/run.json
    restart
    fyrd event -coalesce=false run "$1"
    eventually 'test -s status'
    [ "$(cat status)" = 0 ]
}

a_handler_can_copy_and_chmod_a_setgid_directory() {
    mkdir -p /etc/fyrd/site/pages
    test -g /etc/fyrd/site/pages
    in_handler 'cp -r /etc/fyrd/site /run/fyrd/copy'
    in_handler 'cp -r --preserve=mode /etc/fyrd/site /run/fyrd/exact && chmod -R g+w /run/fyrd/exact'
    test -g exact/pages
}

a_setuid_program_gives_a_handler_no_privileges() {
    install -m 4755 /usr/bin/id /usr/local/bin/setuid-id
    [ "$(runuser -u fyrd -- /usr/local/bin/setuid-id -un)" = root ]
    in_handler '/usr/local/bin/setuid-id -un | grep -x fyrd'
}

only_a_first_installation_sets_the_setgid_bit() {
    has_mode() { [ "$(stat -c %U:%G:%a /etc/fyrd)" = "root:fyrd:$1" ]; }

    echo '{"tags": {"umask": "strict"}}' >/etc/fyrd/strict.json
    restart
    fyrd members | grep umask=strict

    for mode in 2750 750; do
        chmod "=$mode" /etc/fyrd
        dpkg --install --force-unsafe-io /root/fyrd.deb
        has_mode $mode
        sh /root/rpm-post.sh 2
        has_mode $mode
    done
    sh /root/rpm-post.sh 1
    has_mode 2750
}

permission_denied_names_a_cure_that_works() {
    file='/etc/fyrd/my file'
    for flag in config-file encrypt-file http-token-file tags-file profile; do
        install -g root -m 600 /dev/null "$file"
        cure=$(validate -http-addr=127.0.0.1:7380 "-$flag=$file" | sed -n 's/.*run as root: //p')
        sh -c "${cure:?}"
        can_read fyrd "$file"
    done

    install -d -g root -m 750 /etc/fyrd/closed
    validate -config-dir=/etc/fyrd/closed | grep 'no access to a directory'
    validate -config-file=/etc/fyrd/closed/a.json | grep 'no access to a directory'
    validate -handler-dir=/etc/fyrd/closed | grep 'no access to a directory'
    for flag in -config-file=missing -handler-dir=missing -template=missing:output; do
        [[ $(validate $flag) != *'If the agent runs'* ]]
    done

    template output fyrd fyrd 644
    install -g root -m 640 /dev/null /etc/fyrd/t.j2
    validate -template=/etc/fyrd/t.j2:output | grep 'chgrp fyrd /etc/fyrd/t.j2'
    restart
    eventually "journalctl -u fyrd | grep 'chgrp fyrd /etc/fyrd/t.j2'"

    install -g root -m 640 /dev/null /etc/fyrd/closed.json
    if restart; then exit 1; fi
    eventually "journalctl -u fyrd | grep 'chgrp fyrd /etc/fyrd/closed.json'"
}

rendered_files_and_the_tags_file_keep_their_acl() {
    echo '{}' | install -o fyrd -g fyrd -m 600 /dev/stdin tags
    echo '{"tags_file": "/run/fyrd/tags"}' >/etc/fyrd/tags-file.json
    restart
    install -d -o fyrd defaults
    template with-acl fyrd fyrd 600
    template without-acl fyrd fyrd 640
    template defaults/inherited fyrd fyrd 640
    setfacl -m user:www-data:r with-acl tags
    setfacl -m default:user:www-data:r defaults
    before=$(getfacl with-acl without-acl tags)

    render first with-acl without-acl defaults/inherited
    fyrd tags -set role=web
    grep web tags
    [ "$(getfacl with-acl without-acl tags)" = "$before" ]
    can_read www-data defaults/inherited
    is_logged 0 'preserve the ACL'
}

a_lost_owner_or_group_is_reported_once() {
    useradd --groups fyrd deployer
    template group fyrd www-data 640
    template owner www-data fyrd 640
    template public www-data www-data 644
    template private fyrd www-data 600
    template root-group fyrd root 640
    template root-owner root fyrd 640
    template member deployer fyrd 640
    template restricted deployer fyrd 640
    sed -i 's/"min"/"mode": "0600", &/' /etc/fyrd/restricted.json
    render second group owner public private root-group root-owner member restricted
    can_read www-data group
    chown www-data owner
    render third owner
    is_logged 2 '/owner: written'
    is_logged 1 '/owner: .* the user www-data'
    is_logged 1 '/restricted: .* the user deployer'
    is_logged 2 'no longer belongs'
}

export_replaces_a_colleagues_file_only_if_its_readers_stay() {
    groupadd ops
    useradd --groups ops,fyrd caller
    useradd --groups ops colleague
    useradd --gid ops primary
    # old_key OWNER MODE
    old_key() {
        install -d -o "$1" -g ops -m 770 /srv/keys
        fyrd keygen | install -o "$1" -g ops -m "$2" /dev/stdin /srv/keys/key
    }
    # With this capability, the caller can read even a file that the group cannot.
    export_key() {
        setpriv --reuid=caller --regid=caller --init-groups --{inh,ambient}-caps=+dac_read_search \
            fyrd keys export -out=/srv/keys/key
    }
    is_refused() {
        before=$(cat /srv/keys/key)
        if export_key 2>errors; then exit 1; fi
        grep "$1" errors
        [ "$(cat /srv/keys/key)" = "$before" ]
    }

    for owner in colleague primary; do
        old_key $owner 660
        export_key
        [ "$(can_read $owner /srv/keys/key)" = "$(fyrd keys export)" ]
        [ "$(stat -c %G:%a /srv/keys/key)" = ops:660 ]
    done

    old_key colleague 644
    is_refused 'everyone could read the key'
    old_key www-data 660
    is_refused 'change its owner'
    old_key colleague 600
    is_refused 'change its owner'
    setfacl -m user:caller:rw /srv/keys/key
    is_refused 'change its owner'
}

an_acl_that_cannot_be_copied_only_causes_a_warning() {
    # The agent cannot create files in this directory, so it writes in place.
    install -d closed
    template closed/in-place fyrd fyrd 600
    setfacl -m user:www-data:r closed/in-place
    mkdir /etc/systemd/system/fyrd.service.d
    printf '[Service]\nSystemCallFilter=~fsetxattr\n' >/etc/systemd/system/fyrd.service.d/no-acl.conf
    systemctl daemon-reload
    restart

    render fifth with-acl closed/in-place
    is_logged 1 'preserve the ACL of /run/fyrd/with-acl'
    is_logged 0 'preserve the ACL of .*in-place'
    can_read www-data closed/in-place
}
