# shellcheck shell=bash
# The cases of migrated.rs for examples/migrate-serf. They run on alpha, which begins in a Serf cluster with gamma.
PS4='+ $SECONDS s: '
set -x
NOTED=/var/lib/fyrd-migration.members

runs() { fyrd info | grep "version = $1"; }
eventually() { timeout 60 sh -c "until $1; do sleep 0.2; done"; }

# rejoins SUBCOMMAND RUNTIME
rejoins() {
    migrate-serf "$1" | grep 'has rejoined'
    runs "$2"
    fyrd members -status=alive | grep gamma
    eventually 'ssh gamma serf members -status=alive | grep alpha'
}

# fails_with TEXT ARGUMENT...
fails_with() {
    if migrate-serf "${@:2}" 2>errors; then exit 1; fi
    cat errors
    grep -qF -e "$1" errors
}

# The same, but the agent must keep running, with the same files.
is_refused() {
    state() { systemctl show -p MainPID,UnitFileState serf fyrd && ls -l /etc/fyrd /usr/bin/serf; }
    before=$(state)
    fails_with "$@"
    [ "$(state)" = "$before" ]
}

# unit NAME DIRECTIVE
unit() {
    printf '%s\n' '[Unit]' "$2" '[Service]' 'ExecStart=/bin/sleep infinity' '[Install]' WantedBy=multi-user.target \
        >"/etc/systemd/system/$1.service"
    systemctl enable "$1"
}

a_seed_keeps_its_cluster_and_its_dependent_units() {
    unit app Requires=serf.service
    unit front Requires=app.service
    unit part PartOf=serf.service
    systemctl start front part
    rejoins replace-binary fyrd
    LANGUAGE=zh_CN rejoins restore-binary go
    is_refused 'disabled: app.service' switch-service
    unit app Requires=fyrd.service
    rejoins switch-service fyrd
    for name in app front part; do
        eventually "systemctl is-active $name"
    done
}

a_second_migration_repeats_no_event_that_serf_has_handled() {
    handle() {
        ssh gamma serf event -coalesce=false deploy "$1"
        eventually "grep -x $1 /var/lib/serf/deployed"
    }

    echo '{"event_handlers": ["user:deploy=cat >>/var/lib/serf/deployed"]}' >/etc/serf/handlers.json
    rejoins replace-binary fyrd
    handle v1
    rejoins restore-binary go
    handle v2
    rejoins replace-binary fyrd
    handle v3
    [ "$(xargs </var/lib/serf/deployed)" = 'v1 v2 v3' ]
}

a_rollback_waits_for_the_dependent_units() {
    is_refused 'disabled: app.service' restore-service
    unit app Requires=serf.service
    rejoins restore-service go
    systemctl is-active app
}

run_serf_as_nobody_with_state_files() {
    mkdir /etc/systemd/system/serf.service.d
    printf '[Service]\nUser=nobody\nExecStartPre=\n' >/etc/systemd/system/serf.service.d/user.conf
    chown nobody /var/lib/serf
    # The ExecStartPre= of Debian's unit has reset the directory's group.
    install -d -g nogroup -m 2755 /etc/serf
    echo '{"tags_file": "/var/lib/serf/tags", "snapshot_path": "/var/lib/serf/snap"}' >/etc/serf/agent.json
    systemctl daemon-reload
    systemctl restart serf
    eventually 'serf members -status=alive | grep gamma'
}

bad_input_changes_nothing() {
    is_refused Usage: nosuch
    is_refused "Serf's own unit" switch-service fyrd
    is_refused from-serf.env restore-service
    MIGRATE_TIMEOUT=1m is_refused seconds switch-service
    for subcommand in replace-binary switch-service; do
        is_refused '#without-systemd' $subcommand nosuch
        is_refused '#without-systemd' $subcommand ssh
        SERF_RPC_ADDR=unix:/root/missing is_refused SERF_RPC_ADDR $subcommand
    done
}

an_init_script_is_referred_to_the_manual() {
    printf '#!/bin/sh\n' | install /dev/stdin /etc/init.d/old-serf
    ln -s ../init.d/old-serf /etc/rc3.d/S01old-serf
    systemctl daemon-reload
    is_refused '#without-systemd' switch-service old-serf
    rm /etc/init.d/old-serf /etc/rc3.d/S01old-serf
    systemctl daemon-reload
}

serf_returns_if_the_copy_fails() {
    mount --bind /etc/fyrd/00-rpc.json /etc/fyrd/00-rpc.json
    fails_with 'was not migrated' switch-service
    umount /etc/fyrd/00-rpc.json
    runs go
    systemctl is-enabled serf
}

the_user_of_the_unit_can_read_what_a_stopped_agent_left() {
    rejoins switch-service fyrd
    is_refused 'restore-service first' restore-binary
    fyrd tags -set role=db -set name=other
    systemctl stop fyrd
    migrate-serf restore-service | grep 'sees other members'
    runs go
    serf members -tag role=db | grep alpha
}

lost_members_fail_every_run() {
    # The other member is lost between the note and the start of Fyrd, whose snapshot still lists it.
    printf '[Service]\nKillSignal=SIGKILL\nExecStopPost=+ip route replace blackhole 10.0.0.3\n' \
        >/etc/systemd/system/serf.service.d/outage.conf
    systemctl daemon-reload
    for subcommand in switch-service switch-service restore-service; do
        MIGRATE_TIMEOUT=3 fails_with 'none of its former members' $subcommand
    done
    rm /etc/systemd/system/serf.service.d/outage.conf
    systemctl daemon-reload
    ip route del blackhole 10.0.0.3
    rejoins restore-service go
    [ ! -e $NOTED ]
}

a_second_run_applies_the_fix() {
    echo '{"label": "wrong"}' >/etc/serf/label.json
    MIGRATE_TIMEOUT=3 fails_with 'run this again' replace-binary
    rm /etc/serf/label.json
    rejoins replace-binary fyrd
    pid=$(systemctl show -p MainPID serf)
    rejoins replace-binary fyrd
    [ "$(systemctl show -p MainPID serf)" = "$pid" ]
    rejoins restore-binary go
}

a_host_that_was_alone_needs_no_member() {
    ssh gamma systemctl stop serf
    eventually '! serf members -status=alive | grep gamma'
    for subcommand in replace-binary restore-binary switch-service restore-service; do
        migrate-serf $subcommand | grep 'no other members'
    done
    runs go
}

# The host is alone, so it can use any key.
serf_can_read_the_keyring_after_each_rollback() {
    ring='/var/lib/serf/key ring'
    serf_has_key() { runs go && serf keys -list | grep -F "$key"; }
    add_byte_order_mark() { sed -i '1s/^/\xef\xbb\xbf/' "$@"; }

    migrate-serf replace-binary
    fyrd keygen -out="$ring"
    key=$(cat "$ring")
    echo '{"keyring_file": "var/lib/serf/key ring"}' >/etc/serf/keyring.json
    systemctl restart serf
    eventually 'fyrd info'

    echo '{"role": "marked"}' >/var/lib/serf/tags
    add_byte_order_mark "$ring" /etc/serf/keyring.json /var/lib/serf/tags
    mount --bind "$ring" "$ring"
    is_refused 'cannot convert' restore-binary
    umount "$ring"
    MIGRATE_TIMEOUT=20 migrate-serf restore-binary
    serf_has_key
    [ "$(stat -c %U:%a "$ring")" = nobody:600 ]
    serf members -tag role=marked | grep alpha

    migrate-serf switch-service
    fyrd keygen -cipher=chacha20poly1305 >/var/lib/fyrd/keyring
    is_refused ChaCha20 restore-service
    rm /var/lib/fyrd/keyring
    fyrd keys export -out=/var/lib/fyrd/keyring
    add_byte_order_mark /var/lib/fyrd/keyring /var/lib/fyrd/tags.json
    MIGRATE_TIMEOUT=20 migrate-serf restore-service
    serf_has_key

    # A stopped agent cannot name its keyring file.
    migrate-serf replace-binary
    systemctl stop serf
    second=$(fyrd keygen)
    printf '# two keys\n%s\r\n\n%s' "$key" "$second" >"$ring"
    is_refused 'no keyring file' restore-binary serf /var/lib/serf/snap /missing
    : >$NOTED
    migrate-serf restore-binary serf /var/lib/serf/snap "$ring"
    serf_has_key
    [ "$(cat "$ring")" = "[\"$key\",\"$second\"]" ]

    for content in '# no key' "$key"$'\nnotes' $'# held back: 0\n'"[\"$key\"]"; do
        echo "$content" >other
        systemctl stop serf
        is_refused 'run this again' restore-binary serf '' "$PWD/other"
        [ "$(cat other)" = "$content" ]
    done
}

only_a_keyring_that_serf_cannot_read_is_rewritten() {
    key=+/ECAwQFBgcICQoLDA0ODw==
    # Only the conversion runs, because a rollback for each form would take a minute.
    convert() { sh -c "$(sed '$d' "$(command -v migrate-serf)"); convert_keyring ring"; }

    for form in "\ufeff[\"$key\"]" "# a [note]\n[\"$key\"]" "# note\r$key\r" " \u201c$key\u201d" -_ECAwQFBgcICQoLDA0ODw; do
        for encoding in UTF-8 UTF-16LE UTF-16BE; do
            printf %b "$form" | iconv -t $encoding >ring
            convert
            echo "[\"$key\"]" | cmp - ring
        done
    done

    for form in $'[\r\n\t'"\"$key\""$'\r\n]' '["\u002B\/ECAwQFBgcICQoLDA0ODw\u003d\u003d\n"]'; do
        echo "$form" >ring
        convert
        echo "$form" | cmp - ring
    done
}

a_wrong_snapshot_path_changes_nothing() {
    rejoins replace-binary fyrd
    for path in /missing /var/lib/serf /var/lib/serf/snap.serf-imported ''; do
        is_refused "snapshot is '/var/lib/serf/snap'" restore-binary serf "$path"
    done
    migrate-serf restore-binary serf /var/lib/serf/snap/
    runs go

    rejoins replace-binary fyrd
    systemctl stop serf
    for path in /missing /var/lib/serf; do
        is_refused "Pass the unit's snapshot" restore-binary serf $path
    done
    is_refused 'is a backup' restore-binary serf /var/lib/serf/snap.serf-imported
    migrate-serf restore-binary serf /var/lib/serf/snap
    runs go
}

the_state_of_a_disabled_agent_is_copied_back() {
    rejoins switch-service fyrd
    fyrd keys rotate
    fyrd tags -set role=db
    fyrd event handled
    clock=$(fyrd info | grep event_time | sort -n -k3)
    systemctl disable --now fyrd
    # A host that an old version has migrated gets this file by hand, just before the rollback.
    touch /etc/fyrd/from-serf.env
    is_refused 'restore-service first' restore-binary serf /var/lib/serf/snap

    MIGRATE_TIMEOUT=20 migrate-serf restore-service
    runs go
    serf keys -list | grep -F '[2/2]'
    serf members -tag role=db | grep alpha
    grep -x "event-clock: $((${clock##* } - 1))" /var/lib/serf/snap
}

# A rollback must neither stop Serf nor replace its files.
keeps_serf_running() {
    pid=$(systemctl show -p MainPID serf)
    migrate-serf restore-service 2>errors
    grep 'Nothing is copied back' errors
    [ "$(systemctl show -p MainPID serf)" = "$pid" ]
}

newer_files_of_serf_are_kept() {
    rejoins switch-service fyrd
    systemctl disable --now fyrd
    systemctl start serf
    eventually 'serf members -status=alive | grep gamma'
    serf tags -set role=newer
    key=$(serf keygen)
    serf keys -install="$key"
    keeps_serf_running
    # A running Serf wins even over a snapshot that looks newer.
    touch -d '1 minute' /var/lib/fyrd/snapshot/owner
    keeps_serf_running
    touch /var/lib/fyrd/snapshot/owner

    # Each of the files is enough.
    for file in snap ring tags; do
        systemctl stop serf
        touch -d yesterday /var/lib/serf/{snap,ring,tags}
        touch /var/lib/serf/$file
        migrate-serf restore-service
        grep -F "$key" /var/lib/serf/ring
        grep newer /var/lib/serf/tags
    done

    systemctl enable fyrd
    migrate-serf restore-service
    if grep newer /var/lib/serf/tags; then exit 1; fi
}

a_start_of_fyrd_by_hand_does_not_restore_a_retired_key() {
    rejoins switch-service fyrd
    systemctl disable --now fyrd
    systemctl start serf
    eventually 'serf members -status=alive | grep gamma'
    key=$(serf keygen)
    serf keys -install="$key"
    systemctl stop serf
    systemctl start fyrd

    MIGRATE_TIMEOUT=20 migrate-serf restore-service
    runs go
    grep -F "$key" /var/lib/serf/ring
}

a_copy_that_failed_halfway_is_repeated() {
    serf tags -set role=first
    rejoins switch-service fyrd
    fyrd tags -set role=last
    systemctl disable --now fyrd
    mount --bind -o ro /var/lib/serf/tags /var/lib/serf/tags
    fails_with Read-only restore-service
    umount /var/lib/serf/tags
    migrate-serf restore-service
    serf members -tag role=last | grep alpha
}

a_damaged_snapshot_does_not_prevent_a_rollback() {
    rejoins switch-service fyrd
    systemctl disable --now fyrd
    echo damaged | tee /var/lib/fyrd/snapshot/{essence-1,gen-000001/db}
    fails_with 'move /var/lib/fyrd/snapshot away' restore-service
    mv /var/lib/fyrd/snapshot /root/damaged
    systemctl enable fyrd
    migrate-serf restore-service
    runs go
    serf members -status=alive | grep gamma
}

a_second_rollback_does_not_restart_a_serf_without_files() {
    echo "{\"encrypt_key\": \"$(cut -d'"' -f2 /var/lib/serf/ring | grep -m 1 =)\"}" >/etc/serf/agent.json
    # Otherwise, from-serf refuses to replace the state of the last migration.
    rm -f /etc/fyrd/zz-fyrd.json
    systemctl restart serf
    eventually 'serf members -status=alive | grep gamma'
    rejoins switch-service fyrd
    rejoins restore-service go
    keeps_serf_running
}
