#!/usr/bin/env bash
# Upgrades hosts from the packages of released versions, under a stream of events, and boots them again. Nothing may get lost,
# and no file of a user may change.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=SCRIPTDIR/support/on_hosts.sh
. tests/support/on_hosts.sh

tests/downgrade.sh
tests/upgrade_sites.sh
tests/upgrade_state.sh

releases=(97cc284 4861992 cddc54e 9f21adf1 ee3ba714 674642a3)

# The first host always has the new version.
names=alpha
packages=("$(tests/deb)")
for commit in "${releases[@]}"; do
    status=0
    package=$(tests/deb "$commit") || status=$?
    case $status in
        0) packages+=("$package") names+=,from-$commit ;;
        3) ;;
        *) fail "the package of $commit cannot be built" ;;
    esac
done
old=$(seq 2 ${#packages[@]})
if [ -z "$old" ]; then
    echo 'Left out, because the history lacks the released versions'
    exit
fi

hosts=$(mktemp -d)/hosts
# 9f21adf1 kills its handlers when it stops, even one that runs the upgrade.
tests/hosts.sh up "$hosts" 1 --while $$
cp "$(tests/deb 9f21adf1)" "$(tests/hosts.sh root "$hosts" 1)/tmp/old.deb"
cp "${packages[0]}" "$(tests/hosts.sh root "$hosts" 1)/tmp/new.deb"
on 1 "set -- /tmp/old.deb /tmp/new.deb; $(cat tests/upgrade_by_handler.sh)"
tests/hosts.sh down "$hosts"

tests/hosts.sh up "$hosts" ${#packages[@]} --names "$names" --network 10.0.0 --while $$
key=$(target/dist/files/bin/fyrd keygen)
for ((host = 1; host <= ${#packages[@]}; host++)); do
    install_on "$host" "${packages[host - 1]}" >/dev/null
    # One configuration for all hosts, with a handler whose program most of them lack. The web server starts after the agent.
    on "$host" "
        install -o fyrd -g fyrd -m 600 /dev/null /var/lib/fyrd/keyring
        echo '[\"$key\"]' >/var/lib/fyrd/keyring
        groupadd site
        install -d -o fyrd /srv/site
        cat >/etc/fyrd/site.json <<'JSON'
{
    \"retry_join\": [\"10.0.0.1\", \"10.0.0.2\"],
    \"tags\": {\"role\": \"web\"},
    \"event_handlers\": [\"user:tick=cat >>/srv/site/events\", \"user:deploy=/opt/app/bin/deploy\"]
}
JSON
        mkdir -p /etc/systemd/system/{fyrd,nginx}.service.d
        printf '[Service]\nReadWritePaths=/srv/site\nSupplementaryGroups=site\nEnvironment=FYRD_TAG=site=1\n' \
            >/etc/systemd/system/fyrd.service.d/site.conf
        printf '[Unit]\nAfter=fyrd.service\n' >/etc/systemd/system/nginx.service.d/site.conf
        systemctl daemon-reload
        systemctl enable fyrd nginx 2>/dev/null
        # In 4861992, this order is a cycle if both start together.
        systemctl start fyrd
        systemctl start nginx
        find /etc/fyrd /etc/systemd/system /var/lib/fyrd/keyring -type f -exec sha256sum {} + >/root/files"
done
everybody="test \$(fyrd members -status=alive -tag=role=web -tag=site=1 | wc -l) = ${#packages[@]}"
for ((host = 1; host <= ${#packages[@]}; host++)); do eventually 'all are members' "$host" "$everybody"; done

# Prints whether programs of other users may send events. New installations forbid that since cddc54e.
may_send() { on "$1" 'runuser -u nobody -- fyrd event x >/dev/null 2>&1 && echo yes || echo no'; }
could_send=()
for host in $old; do could_send[host]=$(may_send "$host"); done
[[ " ${could_send[*]} " == *' yes '* ]] || fail "no release lets other users send events"

# Events arrive all the time, a tenth of a second apart.
# shellcheck disable=SC2016 # The shell of the host expands it.
on 1 'i=0; until [ -e /root/enough ]; do i=$((i + 1)); fyrd event -coalesce=false tick $i >/dev/null; sleep 0.1; done
    echo $i >/root/sent' &
sender=$!
for host in $old; do
    before=$(on "$host" 'systemctl show --property=MainPID --value fyrd')
    said=$(install_on "$host" "${packages[0]}")
    ! grep '^fyrd:' <<<"$said" || fail "the upgrade of host $host complains"
    [ "$before" != "$(on "$host" 'systemctl show --property=MainPID --value fyrd')" ] || fail "host $host runs the old version"
    eventually 'it is back' "$host" "$everybody"
done
for host in $old; do
    tests/hosts.sh reboot "$hosts" "$host"
    on "$host" 'systemctl is-active fyrd nginx' >/dev/null || fail "host $host does not run all services after its boot"
    eventually 'it is back' "$host" "$everybody"
done
on 1 'touch /root/enough'
wait $sender
sent=$(on 1 'cat /root/sent')
for host in $old; do
    eventually "all $sent events are handled once" "$host" "cmp <(seq $sent) <(sort -n /srv/site/events)"
    on "$host" 'sha256sum --quiet --check /root/files' || fail "an upgrade changes files of host $host"
    [ "$(may_send "$host")" = "${could_send[host]}" ] || fail "an upgrade changes who may send events on host $host"
done
tests/hosts.sh down "$hosts"
echo "tests/upgrade.sh: $sent events, and all is well"
