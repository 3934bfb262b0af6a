#!/usr/bin/env bash
# Upgrades a cluster of the given release host by host. It has two sites, a gateway with a guest, and host keys. After each
# step all hosts must be members, answer queries from both versions, and follow a key rotation.
# shellcheck disable=SC2016 # The shells of the hosts expand these scripts.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=SCRIPTDIR/../support/on_hosts.sh
. tests/support/on_hosts.sh

release=${1:?the commit of a release}
old=$(tests/deb "$release")
new=$(tests/deb)
key=$(target/dist/files/bin/fyrd keygen)

gateway=1 guest=5 all=(1 2 3 4 5)
sites=(- east east west west west)
hosts=$(mktemp -d)/hosts
tests/hosts.sh up "$hosts" ${#all[@]} --names alpha,beta,gamma,delta,laptop --network 10.0.0 --package "$old" --while $$

on $gateway 'echo "{\"gateway\": true}" >/etc/fyrd/gateway.json'
# Like a NAT, this firewall lets only replies in.
on $guest 'echo "table ip nat_like { chain input { type filter hook input priority 0; iif != lo ct state new drop; }; }" \
        >/etc/nftables.conf
    systemctl enable --now nftables 2>/dev/null'
for host in "${all[@]}"; do
    on "$host" "
        install -o fyrd -g fyrd -m 600 /dev/null /var/lib/fyrd/keyring
        echo '[\"$key\"]' >/var/lib/fyrd/keyring
        cat >/etc/fyrd/site.json <<'JSON'
{
    \"retry_join\": [\"10.0.0.1\", \"10.0.0.3\"],
    \"retry_interval\": \"1s\",
    \"site_tag\": \"dc\",
    \"tags\": {\"dc\": \"${sites[host]}\"},
    \"event_handlers\": [\"query:who=hostname\"]
}
JSON
        systemctl enable --now fyrd 2>/dev/null"
done

is_whole() {
    local host
    for host in "${all[@]}"; do
        eventually "$1: all are members, and the guest is at its gateway" "$host" '
            test "$(fyrd members -status=alive | wc -l)" = 5
            fyrd members -status=alive -name=laptop | grep -F " 10.0.0.1:"'
    done
    for host in "${all[@]}"; do
        eventually "$1: all answer a query" "$host" 'test "$(fyrd query -wait=all who | grep -c "^Response from")" = 5'
    done
}

has_one_new_key() {
    local host before=$key
    key=$(on "$1" 'tr -d "[]\" \n" </var/lib/fyrd/keyring')
    [ "$key" != "$before" ] || fail "the key is the old one"
    for host in "$@"; do
        [ "$(on "$host" 'tr -d "[]\" \n" </var/lib/fyrd/keyring')" = "$key" ] || fail "host $host has other keys"
    done
}

# The name and the fingerprint of each host, as one host knows them.
list_hosts='fyrd keys hosts | sed -nE "s/^([a-z]+) .* ([0-9a-f]{32}).*/\1 \2/p" | sort'

is_whole 'before the upgrade'
for host in "${all[@]}"; do eventually 'it knows all host keys' "$host" "test \"\$($list_hosts | wc -l)\" = 5"; done
fingerprints=$(on 1 "$list_hosts")

# An old guest meets a new gateway, and a new guest is in one site with an old host.
for host in 3 $gateway $guest 2 4; do
    said=$(install_on "$host" "$new")
    ! grep '^fyrd:' <<<"$said" || fail "the upgrade of host $host complains"
    is_whole "after the upgrade of host $host"
    # Host 4 has the old version until the last step.
    for leader in "$host" 4; do
        said=$(on "$leader" 'fyrd keys rotate 2>&1') || fail "host $leader cannot rotate: $said"
        has_one_new_key "${all[@]}"
    done
done

for host in $gateway $guest; do tests/hosts.sh reboot "$hosts" "$host"; done
is_whole 'after the reboots'
for host in "${all[@]}"; do
    [ "$(on "$host" "$list_hosts")" = "$fingerprints" ] || fail "host $host has other host keys: $(on "$host" 'fyrd keys hosts')"
done

# The host keys of the old version shut a host out.
said=$(on 2 'echo yes | fyrd keys rotate -without=delta -trust={alpha,gamma,laptop} 2>&1') || fail "delta is not shut out: $said"
on 4 "grep -qF '$key' /var/lib/fyrd/keyring" || fail "delta has lost its key"
has_one_new_key 1 2 3 5
on 4 "! grep -qF '$key' /var/lib/fyrd/keyring" || fail "delta has the new key"
tests/hosts.sh down "$hosts"
echo "tests/upgrade/sites.sh: sites, the gateway and host keys survive the upgrade from $release"
