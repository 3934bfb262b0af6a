#!/usr/bin/env bash
# On a host of hosts.sh: from-serf carries over all that serf.service has, or changes nothing. Here serf.service already runs
# Fyrd; docs/moving-from-serf.md tests the real Serf. Arguments select cases.
set -Eeuo pipefail
trap 'echo "$0: line $LINENO fails" >&2; cat /tmp/said >&2' ERR

KEY=5K9OtfP7efFrNKe5WCQvXvnaXJ5cWP0SvXJJnCBh9e0=

# serf_has SETTINGS [FLAGS [UNIT_LINE]]
serf_has() {
    echo "{$1}" >/etc/serf/agent.json
    printf '%s\n' '[Service]' Type=notify KillSignal=SIGINT WorkingDirectory=/var/lib/serf \
        "ExecStart=/usr/bin/fyrd agent -config-dir=/etc/serf/ ${2-}" "${3-}" >/etc/systemd/system/serf.service
    systemctl daemon-reload
}

files() { find /etc/fyrd /var/lib/fyrd -type f -exec sha256sum {} + | sort; }
primary() { fyrd info | grep primary_key; }
lacks() { ! grep -F "$1" /tmp/said; }

# from_serf EXIT_CODE [-check]
from_serf() {
    local before code=0
    before=$(files)
    /usr/share/fyrd/from-serf "${@:2}" >/tmp/said 2>&1 || code=$?
    lacks "${KEY%=}"
    [ "$code" = "$1" ]
    [ "$*" = 0 ] || [ "$(files)" = "$before" ]
}

migrate() {
    from_serf 0 -check
    systemctl stop serf
    from_serf 0
    from_serf 0
    systemctl start fyrd
}

is_refused() {
    from_serf 1 -check
    from_serf 1
    grep -qF -e "$1" /tmp/said
}

a_rotated_key_and_the_drain_are_kept_and_a_later_run_is_refused() {
    serf_has "\"encrypt_key\": \"$KEY\", \"snapshot_path\": \"/var/lib/serf/snapshot\""
    systemctl start serf
    fyrd keys rotate
    fyrd drain -reason=repair
    key=$(primary)
    migrate
    [ "$(primary)" = "$key" ]
    fyrd members | grep repair
    systemctl stop fyrd
    is_refused 'already migrated'
}

the_host_key_and_tags_are_kept() {
    echo "[\"$KEY\"]" >/var/lib/serf/ring
    serf_has '"keyring_file": "/var/lib/serf/ring"' '-tags-file tags'
    systemctl start serf
    fyrd tags -set role=db
    identity=$(fyrd keys hosts | grep 'this host')
    migrate
    [ "$(fyrd keys hosts | grep 'this host')" = "$identity" ]
    fyrd members | grep role=db
}

flags_are_kept() {
    serf_has '"node_name": "other"' "-rejoin --node db1 -encrypt=$KEY -tag a=b -tag=c=d;e -retry-join=127.0.0.1"
    migrate
    fyrd keys -list | grep -F "$KEY"
    fyrd members -name=db1 -tag=a=b '-tag=c=d;e' | grep db1
    [ -z "$(find /etc/fyrd -name '*.json' -perm /o+r)" ]
}

a_key_file_of_root_is_kept() {
    (umask 077; echo "$KEY" >/etc/serf/key)
    serf_has '"encrypt_key_file": "/etc/serf/key"'
    migrate
    fyrd keys -list | grep -F "$KEY"
}

# shellcheck disable=SC2016
what_cannot_be_carried_over_changes_nothing() {
    serf_has '"nonsense": 1'
    is_refused nonsense
    serf_has '"keyring_file": "/missing"'
    is_refused /missing
    serf_has '' '$OPTIONS' "Environment=OPTIONS=-encrypt=$KEY"
    is_refused 'a variable'
    serf_has '' '-encrypt=${KEY}' "Environment=KEY=$KEY"
    is_refused 'the flag -encrypt'
    echo "FYRD_ENCRYPT_KEY=$KEY" >/etc/serf/environment
    serf_has '' '' EnvironmentFile=/etc/serf/environment
    is_refused FYRD_ENCRYPT_KEY
}

# shellcheck disable=SC2016
handlers_get_their_warnings() {
    printf '#!/bin/sh\n# Not member-update.\ncase $SERF_EVENT in member-join) ;; esac\n' | install /dev/stdin /opt/hosts
    serf_has ''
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

[ $# != 0 ] || set -- a_rotated_key_and_the_drain_are_kept_and_a_later_run_is_refused the_host_key_and_tags_are_kept \
    flags_are_kept a_key_file_of_root_is_kept what_cannot_be_carried_over_changes_nothing handlers_get_their_warnings
for case in "$@"; do
    systemctl stop fyrd serf || true
    rm -rf /etc/serf /var/lib/serf /etc/fyrd/* /var/lib/fyrd/*
    mkdir /etc/serf /var/lib/serf
    cp /usr/share/fyrd/00-rpc.json /etc/fyrd
    "$case"
done
