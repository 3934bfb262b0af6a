#!/usr/bin/env bash
# On a host of hosts.sh: `by_handler.sh OLD.deb NEW.deb` lets an event handler that runs as root install NEW.deb over
# OLD.deb, by dpkg and by apt-get. The handler must finish, and the agent must be restarted.
set -euo pipefail

eventually() {
    for _ in $(seq 600); do
        "$@" && return
        sleep 0.1
    done
    echo "timed out: $*" >&2
    cat /srv/runs /srv/output >&2
    journalctl --no-pager -n 40 -u fyrd >&2
    return 1
}

agent() {
    systemctl show --property=MainPID --value fyrd
}

is_restarted() {
    [ "$(agent)" != "$before" ] && fyrd info >/dev/null 2>&1
}

cp "$2" /srv/new.deb
cat >/srv/upgrade <<'SCRIPT'
#!/bin/sh -e
read -r command
echo "begun $command" >>/srv/runs
scratch=$(setpriv --reuid=nobody mktemp)
$command 2>/srv/output
# Still more output, and the temporary file is still there.
seq 100000
rm "$scratch"
echo "done $command" >>/srv/runs
SCRIPT
chmod +x /srv/upgrade
mkdir -p /etc/systemd/system/fyrd.service.d
cat >/etc/systemd/system/fyrd.service.d/root.conf <<'CONF'
[Service]
User=root
CapabilityBoundingSet=~
ProtectSystem=no
RestrictSUIDSGID=no
SystemCallFilter=
CONF

for command in "dpkg --install --force-unsafe-io /srv/new.deb" "apt-get install --yes --reinstall --allow-downgrades /srv/new.deb"; do
    ! systemctl --quiet is-active fyrd || systemctl stop fyrd
    dpkg --install --force-unsafe-io "$1" >/dev/null
    echo '{"event_handlers": ["user:upgrade=/srv/upgrade"]}' >/etc/fyrd/agent.json
    : >/srv/runs
    systemctl daemon-reload
    systemctl start fyrd
    before=$(agent)
    fyrd event -coalesce=false upgrade "$command"
    eventually is_restarted
    fyrd event -coalesce=false upgrade true
    eventually grep -q "done true" /srv/runs
    printf '%s\n' "begun $command" "done $command" "begun true" "done true" | diff - /srv/runs >&2
    [ -z "$(dpkg --audit)" ]
done
