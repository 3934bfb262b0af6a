#!/usr/bin/env bash
# Upgrades a host whose current key is only in its stored keyring, while handler runs are queued. It must rejoin with that
# key, and run each queued event once and in order.
#
#   tests/upgrade/state.sh RELEASE
#
# shellcheck disable=SC2016 # The shells of the hosts expand these scripts.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=SCRIPTDIR/../support/on_hosts.sh
. tests/support/on_hosts.sh

release=${1:?the commit of a release}
new=$(tests/deb)
old=$(tests/deb "$release")
configured=$(target/dist/files/bin/fyrd keygen)
rotated=$(target/dist/files/bin/fyrd keygen)

hosts=$(mktemp -d)/hosts
tests/hosts.sh up "$hosts" 2 --names alpha,beta --network 10.0.0 --package "$old" --while $$
for host in 1 2; do
    on $host 'cat >/etc/fyrd/deploy <<"SCRIPT"
#!/bin/sh
cat >>/var/lib/fyrd/begun
until [ -e /var/lib/fyrd/go ]; do sleep 0.1; done
SCRIPT
        chmod 755 /etc/fyrd/deploy'
    on $host "cat >/etc/fyrd/agent.json <<'JSON'
{
    \"encrypt_key\": \"$configured\",
    \"retry_join\": [\"10.0.0.1\"],
    \"retry_interval\": \"1s\",
    \"event_handlers\": [\"user:deploy=/etc/fyrd/deploy\"]
}
JSON
        systemctl enable --now fyrd 2>/dev/null"
done
both_alive() {
    local host
    for host in 1 2; do eventually "$1: both are members" $host 'test "$(fyrd members -status=alive | wc -l)" = 2'; done
}

both_alive 'before the upgrade'
on 1 "touch /var/lib/fyrd/go; fyrd keys rotate $rotated" >/dev/null
on 2 'test -s /var/lib/fyrd/snapshot/.keyring-1' || fail "$release stores no keyring"
# Sent from the host itself, the events arrive in order, and no other member has to deliver them again.
on 2 'for version in 1 2 3; do fyrd event -coalesce=false deploy $version; done' >/dev/null
eventually 'the first run blocks the others' 2 'test "$(cat /var/lib/fyrd/begun)" = 1'

said=$(install_on 2 "$new")
! grep '^fyrd:' <<<"$said" || fail 'the upgrade complains'
eventually 'the new binary runs' 2 'test /proc/"$(systemctl show --property=MainPID --value fyrd)"/exe -ef /usr/bin/fyrd'
both_alive 'after the upgrade'
on 2 "fyrd keys list -print | grep -F '$rotated' | grep -qF '[2/2]'" || fail 'the upgrade loses the stored keyring'
on 2 'touch /var/lib/fyrd/go; fyrd event -coalesce=false deploy 4' >/dev/null
eventually 'each event is handled once, in order' 2 'seq 4 | cmp - /var/lib/fyrd/begun'

# The new version writes to the old keyring.
on 1 'fyrd keys rotate' >/dev/null
tests/hosts.sh reboot "$hosts" 2
both_alive 'after another rotation and a reboot'
on 2 'fyrd keys list | grep -qF "[2/2]"' || fail 'the hosts have different keys'
tests/hosts.sh down "$hosts"
echo "tests/upgrade/state.sh: the stored keyring and queued handler runs survive the upgrade from $release"
