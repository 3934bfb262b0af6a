#!/usr/bin/env bash
# On a host of hosts.sh: from-serf carries over all that serf.service has, or changes nothing. Here serf.service already runs
# Fyrd; docs/moving-from-serf.md tests the real Serf. Arguments select cases.
set -Eeuo pipefail
trap 'echo "$0: line $LINENO fails in ${case-}" >&2; cat /tmp/said >&2' ERR

KEY=5K9OtfP7efFrNKe5WCQvXvnaXJ5cWP0SvXJJnCBh9e0=

# serf_has SETTINGS [FLAGS [UNIT_LINE...]]
serf_has() {
    echo "{$1}" >/etc/serf/agent.json
    printf '%s\n' '[Service]' Type=notify KillSignal=SIGINT WorkingDirectory=/var/lib/serf \
        "ExecStart=/usr/bin/serf agent -config-dir=/etc/serf/ ${2-}" "${@:3}" >/etc/systemd/system/serf.service
    systemctl daemon-reload
}

# from-serf does not run the unit's program, so any other binary can stand in for the real Serf.
unit_runs_serf() { ln -sf true /usr/bin/serf; }

files() { find /etc/fyrd /var/lib/fyrd -mindepth 1 \( -type f -exec sha256sum {} + -o -print \) | sort; }
primary() { fyrd info | grep primary_key; }
says() { grep -qF -e "$1" /tmp/said; }
lacks() { ! grep -F -e "$1" /tmp/said; }
handlers() { fyrd handlers list | grep -c "$1"; }

# from_serf EXIT_CODE [ARGUMENT...]
from_serf() {
    local before code=0
    before=$(files)
    /usr/share/fyrd/from-serf "${@:2}" >/tmp/said 2>/tmp/errors || code=$?
    [ "$code" = 0 ] || [ -s /tmp/errors ]
    cat /tmp/errors >>/tmp/said
    lacks "${KEY%=}"
    [ "$code" = "$1" ]
    if [ "$1" = 0 ] && [ "${2-}" != -check ]; then
        [ "$(tail -n 1 /tmp/said)" = 'Ready: systemctl enable --now fyrd' ]
    else
        [ "$(files)" = "$before" ]
    fi
}

# Leaves the output of the first run.
migrate() {
    from_serf 0 -check "$@"
    systemctl stop serf || true
    from_serf 0 "$@"
    cp /tmp/said /tmp/first
    from_serf 0 "$@"
    cp /tmp/first /tmp/said
    systemctl start fyrd
}

is_refused() {
    from_serf 1 -check "${@:2}"
    from_serf 1 "${@:2}"
    says "$1"
}

a_rotated_key_and_the_drain_are_kept_and_a_later_run_is_refused() {
    serf_has "\"encrypt_key\": \"$KEY\", \"snapshot_path\": \"/var/lib/serf/snapshot\""
    systemctl start serf
    fyrd keys rotate
    fyrd drain -reason=repair
    fyrd keygen | fyrd keys install -here
    key=$(primary)
    from_serf 1
    says 'serf.service runs'
    migrate
    says 'must not write encrypt_key'
    grep '^# held back' /var/lib/fyrd/keyring
    cmp /etc/fyrd/agent.json /tmp/agent.json
    [ "$(grep -ril encrypt_key /etc/fyrd)" = '' ]
    [ ! -e /var/lib/fyrd/snapshot/.keyring-1 ]
    fyrd keys hosts | grep 'this host'
    [ "$(primary)" = "$key" ]
    fyrd members | grep repair
    systemctl stop fyrd
    is_refused 'already migrated'
}

a_default_snapshot_must_be_moved_first_and_its_rotated_key_is_kept() {
    serf_has "\"encrypt_key\": \"$KEY\""
    systemctl start serf
    fyrd keys rotate
    key=$(primary)
    is_refused 'default snapshot'
    echo '{"snapshot_path": "/var/lib/serf/snapshot"}' >/etc/serf/snapshot.json
    is_refused 'default snapshot'
    systemctl restart serf
    migrate
    [ "$(primary)" = "$key" ]
}

fyrd_is_recognised_as_a_copy_and_without_a_directory() {
    serf_has "\"encrypt_key\": \"$KEY\"" '' ExecStart= 'ExecStart=serf agent -config-dir=/etc/serf'
    is_refused 'default snapshot'
    serf_has "\"encrypt_key\": \"$KEY\""
    cp --remove-destination /usr/bin/fyrd /usr/bin/serf
    is_refused 'default snapshot'
}

the_host_key_and_tags_are_kept() {
    echo "[\"$KEY\"]" >/var/lib/serf/ring
    serf_has '"keyring_file": "/var/lib/serf/ring"' '-tags-file tags -snapshot='
    systemctl start serf
    fyrd tags -set role=db
    identity=$(fyrd keys hosts | grep 'this host')
    migrate
    [ "$(fyrd keys hosts | grep 'this host')" = "$identity" ]
    fyrd members | grep role=db
}

# shellcheck disable=SC2016
flags_are_kept_and_beat_every_file() {
    unit_runs_serf
    echo '{"tags": {"a": "file"}, "Node_Name": "file"}' >/etc/serf/zzz.json
    serf_has '"node_name": "other", "tags": {"a": "first", "z": "first"}' "-role \"\" -rejoin --node %H-db -encrypt=$KEY \
        -tag a=b -tag=c=d;e -retry-max 3 -event-handler 'member-join=echo \"a  b\" \$SERF_EVENT >/run/fyrd/heard'"
    migrate
    fyrd keys -list | grep -F "$KEY"
    fyrd members -name=web-db -tag=a=b '-tag=c=d;e' -tag=z=first | grep web-db
    timeout 30 sh -c 'until grep -sx "a  b member-join" /run/fyrd/heard; do sleep 0.1; done'
    [ "$(grep -il node_name /etc/fyrd/*.json)" = /etc/fyrd/host.json ]
    [ -z "$(find /etc/fyrd -name '*.json' -perm /o+r)" ]
}

settings_of_one_host_join_its_own_file() {
    echo '{"tags": {"rack": "7"}}' >/etc/serf/host.json
    serf_has '"bind": "10.0.0.1", "http_addr": "10.0.0.1:7380", "dns_addr": "127.0.0.1:8653"' -advertise=10.0.0.1
    migrate
    says 'must not copy: advertise, bind, http_addr'
    [ "$(grep -lE '10.0.0.1|rack' /etc/fyrd/*.json)" = /etc/fyrd/host.json ]
    fyrd members | grep '10.0.0.1.*rack=7'
}

tags_and_the_role_stay_out_of_the_shared_files() {
    echo '{"Tags": {"dc": "east", "role": "overridden"}}' >/etc/serf/tags.json
    serf_has '"tags": {"dc": "west"}' '-role=lb -tag rack=7'
    migrate
    says 'in its own host.json: dc, rack, role'
    fyrd members -tag=role=lb -tag=dc=east -tag=rack=7 | grep alive
    [ "$(grep -ilE 'tags|role' /etc/fyrd/*.json)" = /etc/fyrd/host.json ]
}

units_that_would_start_serf_are_named() {
    serf_has '' '' '[Install]' WantedBy=multi-user.target RequiredBy=multi-user.target
    for directive in After Requires Requisite Wants BindsTo Upholds; do
        printf '%s\n' '[Unit]' "$directive=serf.service" '[Service]' ExecStart=/bin/true \
            '[Install]' WantedBy=multi-user.target >"/etc/systemd/system/serf-$directive.service"
    done
    printf '%s\n' '[Timer]' OnBootSec=1 '[Install]' WantedBy=timers.target >/etc/systemd/system/serf.timer
    systemctl enable serf serf-After
    from_serf 0 -check
    lacks 'start or require'
    systemctl enable serf.timer serf-{Requires,Requisite,Wants,BindsTo,Upholds}
    for flag in -check -unit=serf; do
        from_serf 0 "$flag"
        says "disabled: $(printf 'serf-%s.service, ' BindsTo Requires Requisite Upholds Wants)serf.timer. "
    done
    rm /etc/systemd/system/*.{wants,requires}/serf*
}

the_unconfigured_package_is_migrated() {
    is_refused 'no .json file' /var/lib/serf
    migrate
    says 'with the defaults, unencrypted'
    fyrd info | grep 'encrypted = false'
}

a_template_needs_its_instance() {
    serf_has '' -node=%i
    mv /etc/systemd/system/serf{,@}.service
    systemctl daemon-reload
    is_refused -unit=serf@INSTANCE.service
    is_refused -unit=serf@INSTANCE.service -unit=serf@
    systemctl start serf@lan
    is_refused -unit=serf@lan.service
    systemctl stop serf@lan
    migrate -unit=serf@lan.service
    fyrd members | grep '^lan '
}

other_supervisors_are_sent_to_the_manual() {
    systemd-run --quiet --collect --unit=supervisor --service-type=notify -p NotifyAccess=all sh -c 'serf agent & wait'
    is_refused '#without-systemd'
    lacks -unit=supervisor
    is_refused '#without-systemd' -unit=supervisor
    systemctl stop supervisor
    DBUS_SYSTEM_BUS_ADDRESS=unix:path=/missing is_refused '#without-systemd'
    systemctl mask serf
    is_refused '#without-systemd'
    is_refused '#without-systemd' -unit=serf
}

a_key_file_of_root_is_kept() {
    unit_runs_serf
    (umask 077; echo "$KEY" >/etc/serf/key)
    serf_has '"encrypt_key_file": "/etc/serf/key"'
    migrate
    fyrd keys -list | grep -F "$KEY"
}

# shellcheck disable=SC2016
what_cannot_be_carried_over_changes_nothing() {
    unit_runs_serf
    serf_has '"nonsense": 1'
    is_refused nonsense
    serf_has '"keyring_file": "/missing"'
    is_refused /missing
    serf_has '' '$OPTIONS' "Environment=OPTIONS=-encrypt=$KEY"
    is_refused 'a variable'
    serf_has '' '-encrypt=${KEY}' "Environment=KEY=$KEY"
    is_refused 'a variable'
    serf_has '' "---encrypt=$KEY"
    is_refused 'the flags'
    serf_has '' "-tag -encrypt=$KEY"
    is_refused 'has no value'
    serf_has '' "'-tag=role=web -encrypt=$KEY'"
    is_refused 'the value of -tag contains -encrypt'
    serf_has "\"encrypt_key\": \"$KEY\"" "'-tag=role=web -encrypt=$KEY'"
    from_serf 0 -check
    says 'This can expose its key'
    serf_has '' "-config-file=$KEY"
    is_refused '<hidden key>'
    serf_has '' '' ExecStart= "ExecStart=/bin/sh -c 'serf agent -encrypt=$KEY'"
    is_refused wrapper
    printf '#!/bin/sh\nexec serf "$@" -encrypt=%s\n' "$KEY" | install /dev/stdin /opt/wrapper
    serf_has '' '' ExecStart= 'ExecStart=/opt/wrapper agent -config-dir=/etc/serf'
    is_refused wrapper
    install /opt/wrapper /usr/local/bin/wrapper
    serf_has '' '' ExecStart= 'ExecStart=wrapper agent -config-dir=/etc/serf'
    is_refused 'wrapper command'
    serf_has '"event_handlers": ["/missing"]'
    is_refused 'nothing was changed'
    from_serf 2 -nosuch
    from_serf 2 one two
    DBUS_SYSTEM_BUS_ADDRESS=unix:path=/missing is_refused D-Bus
    echo "FYRD_ENCRYPT_KEY=$KEY" >/etc/serf/environment
    serf_has '' '' EnvironmentFile=/etc/serf/environment
    is_refused FYRD_ENCRYPT_KEY
}

# shellcheck disable=SC2016
handlers_get_their_warnings() {
    printf '#!/bin/sh\n# Not member-update.\ncase $SERF_EVENT in member-join) ;; esac\n' | install /dev/stdin /opt/hosts
    rm /etc/fyrd/*.json
    serf_has '' '-rejoin -snapshot=/var/lib/serf/snapshot'
    sed -i /^WorkingDirectory/d /etc/systemd/system/serf.service
    from_serf 0 -check
    grep -x Nothing. /tmp/said
    for handler in member-join=true /opt/hosts member-join,member-update=/opt/hosts; do
        echo "{\"event_handlers\": [\"$handler\"]}" >/etc/serf/agent.json
        from_serf 0 -check
        grep 'not member-update' /tmp/said
        grep 'catch up' /tmp/said
    done
    sed -i 's/join)/join | member-update)/' /opt/hosts
    from_serf 0 -check
    lacks member-update
}

directives_are_named_until_they_are_copied() {
    serf_has '' '' "Environment=TOKEN=$KEY" EnvironmentFile=-/etc/default/serf ExecStartPost=/bin/true User=nobody KillSignal=SIGTERM
    from_serf 0 -check
    says "has Environment= EnvironmentFile= ExecStartPost= WorkingDirectory=, which fyrd.service lacks"
    says 'User= and Group='
    says KillSignal=
    says 'snapshot_path is set'
    says 'rejoin_after_leave is on'
    mkdir /etc/systemd/system/fyrd.service.d
    printf '[Service]\nExecStartPost=/bin/true\nEnvironment=FYRD_PROFILE=wan\n' >/etc/systemd/system/fyrd.service.d/own.conf
    systemctl daemon-reload
    from_serf 0 -check
    says 'has Environment= EnvironmentFile= WorkingDirectory=,'
    says 'profile differs'
}

programs_that_the_service_cannot_run_are_named() {
    install -D /bin/true /home/ops/handler
    ln -sf /home/ops/handler /opt/link
    echo '#!/home/ops/handler' | install /dev/stdin /opt/venv
    printf '#!/bin/sh\nsystemctl reload nginx\n' | install -m 744 /dev/stdin /opt/private
    for handler in /home/ops/handler /opt/link /opt/venv; do
        serf_has '' "-event-handler user=$handler"
        from_serf 0 -check
        says ProtectHome=
    done
    serf_has '"event_handlers": ["/opt/private"]'
    from_serf 0 -check
    says '/opt/private: not executable by the fyrd user'
    says '/opt/private: may need more permissions (line 2)'
    lacks ProtectHome=
}

another_unit_must_be_named() {
    unit_runs_serf
    serf_has '' "-encrypt=$KEY"
    mv /etc/systemd/system/serf.service /etc/systemd/system/serf-agent.service
    systemctl daemon-reload
    is_refused -unit=serf-agent.service
    is_refused -unit=nosuch -unit=nosuch
    migrate -unit=serf-agent
    fyrd keys -list | grep -F "$KEY"
}

a_wrapper_in_another_unit_is_noticed_while_it_runs() {
    serf_has ''
    printf '[Unit]\nDescription=serf agent watchdog\n' >/etc/systemd/system/serf-watchdog.service
    from_serf 0 -check
    systemd-run --quiet --unit=gossip --service-type=notify serf agent
    is_refused -unit=gossip.service
    systemctl stop gossip
}

a_directory_alone_must_have_a_key() {
    echo '{}' >/etc/serf/agent.json
    systemctl mask serf
    is_refused -unit
    is_refused 'no flags were read' /etc/serf
    echo "{\"encrypt_key\": \"$KEY\"}" >/etc/serf/agent.json
    migrate /etc/serf
    says 'no flags were read'
    fyrd keys -list | grep -F "$KEY"
}

own_files_stay_and_no_handler_runs_twice() {
    unit_runs_serf
    serf_has "\"encrypt_key\": \"$KEY\", \"event_handlers\": [\"user:old=true\"]"
    cp /etc/serf/agent.json /etc/fyrd/own.json
    is_refused "would not use Serf's keys"
    echo '{"event_handlers": ["user:old=true"]}' >/etc/fyrd/own.json
    is_refused 'would run twice'
    echo '{"event_handlers": ["user:own=true"]}' >/etc/fyrd/own.json
    from_serf 0
    says 'still apply: own.json'
    says 'event_handlers differs'
    mv /etc/serf/agent.json /etc/serf/renamed.json
    migrate
    [ "$(handlers user:old) $(handlers user:own)" = '1 1' ]
    ls /etc/fyrd/before-from-serf/*/00-rpc.json
    [ "$(fyrd validate -config-dir=/etc/fyrd | grep Skipping)" = '' ]
}

a_failed_rename_is_undone() {
    unit_runs_serf
    serf_has '' "-encrypt=$KEY"
    # A keyring with the same content gets no backup, and must survive too.
    from_serf 0
    cp /usr/share/fyrd/00-rpc.json /etc/fyrd
    mount --bind /etc/fyrd/00-rpc.json /etc/fyrd/00-rpc.json
    from_serf 1
    umount /etc/fyrd/00-rpc.json
    says 'cannot move /etc/fyrd/00-rpc.json'
}

an_upgrade_names_the_unit_to_restart() {
    serf_has ''
    systemctl start serf
    [ -z "$(/usr/share/fyrd/after-upgrade systemctl 2>&1)" ]
    dpkg --install /tmp/package.deb >/tmp/said 2>&1
    says 'systemctl restart serf.service'
}

[ -e /tmp/agent.json ] || cp /etc/fyrd/agent.json /tmp
# The cases are the functions whose names have at least four words.
# shellcheck disable=SC2046
[ $# != 0 ] || set -- $(compgen -A function | grep '_.*_.*_')
for case in "$@"; do
    systemctl stop fyrd serf || true
    rm -rf ~root/.local/state/fyrd
    rm -rf /etc/serf /var/lib/serf /etc/fyrd/* /var/lib/fyrd/* /etc/systemd/system/{serf*,fyrd.service.d}
    ln -sf fyrd /usr/bin/serf
    systemctl daemon-reload
    mkdir /etc/serf /var/lib/serf
    install -g fyrd -m 640 /usr/share/fyrd/00-rpc.json /tmp/agent.json /etc/fyrd
    "$case"
done
