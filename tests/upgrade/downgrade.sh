#!/usr/bin/env bash
# A release opens a snapshot of this version, with a stored keyring and waiting handler runs, and this version
# continues from it afterwards.
#
#   tests/upgrade/downgrade.sh RELEASE [OLD_BINARY [NEW_BINARY]]    by default, the binaries come from the packages of tests/deb
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

release=${1:?the commit of a release}

work=$(mktemp -d)
declare -A pids
finish() {
    kill -9 "${pids[@]}" 2>/dev/null || true
    wait 2>/dev/null
    rm -rf "$work"
}
trap finish EXIT
fail() { echo "tests/upgrade/downgrade.sh: $*" >&2; tail -n 30 "$work"/*.log >&2; exit 1; }
trap 'fail "line $LINENO fails"' ERR

# Prints the path of the binary in a package. `unpack NAME [COMMIT]`
unpack() {
    local package
    package=$(tests/deb "${@:2}") && dpkg-deb --extract "$package" "$work/$1" && echo "$work/$1/usr/bin/fyrd"
}
new=$(realpath "${3:-$(unpack new)}")
old=$(realpath "${2:-$(unpack old "$release")}")
cd "$work"

network=127.$((RANDOM % 200 + 20)).$((RANDOM % 250))
declare -A addresses=([a]=$network.1 [b]=$network.2)
ask() { "$new" "$2" -rpc-addr="unix:$work/$1.sock" "${@:3}"; }
eventually() {
    for _ in $(seq 450); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    fail "never: $*"
}
# start NAME BINARY KEY. The handler blocks until the file `go` exists.
start() {
    "$2" agent -node="$1" -bind="${addresses[$1]}:17946" -rpc-addr="unix:$work/$1.sock" -encrypt="$3" -snapshot="$1" \
        -event-handler="user:deploy=cat >>$1.events; until [ -e go ] || [ ! -e $work/$1.log ]; do sleep 0.1; done" >>"$1.log" 2>&1 &
    pids[$1]=$!
    eventually ask "$1" info
}
crash() {
    kill -9 "${pids[$1]}"
    wait "${pids[$1]}" 2>/dev/null || true
    unset "pids[$1]"
}
both_alive() { [ "$(ask "$1" members -status=alive | wc -l)" = 2 ]; }
handled() { grep -qx "$2" "$1.events"; }

first=$("$new" keygen) second=$("$new" keygen)
start a "$new" "$first"
start b "$new" "$first"
ask b join "${addresses[a]}:17946" >/dev/null
eventually both_alive a
ask a keys rotate "$second" >/dev/null
for version in 1 2 3; do ask a event -coalesce=false deploy $version >/dev/null; done
eventually handled b 1
has_events() { ask b info | grep -q 'event_time = 4'; }
eventually has_events
crash b
touch go
cp -a b b.kept
stored=$(cat b/.keyring-1 b/.keyring-2 | cksum)

"$old" snapshot inspect b >inspected 2>warnings
grep -q "${addresses[a]}:17946" inspected || fail "$release does not find the member: $(cat inspected)"
[ ! -s warnings ] || fail "$release warns: $(cat warnings)"

# The release rejoins by the snapshot alone. An operator's configuration still has the original key.
: >b.log
start b "$old" "$first"
eventually handled b 2
eventually handled b 3
eventually both_alive b
ask a event -coalesce=false deploy 4 >/dev/null
eventually handled b 4
! grep -E 'damaged|does not count|is unusable|left out|skipped|cannot be written' b.log || fail "$release finds fault with the snapshot"
ask b query -no-ack -timeout=1ms flush >/dev/null
grep -q 'state = recording' <<<"$(ask b info)" || fail "$release does not record"
crash b
[ "$(cat b/.keyring-1 b/.keyring-2 | cksum)" = "$stored" ] || fail "$release changes the stored keyring"

start b "$new" "$first"
eventually both_alive b
ask a event -coalesce=false deploy 5 >/dev/null
eventually handled b 5
sort -ncu b.events || fail "events are repeated or out of order: $(cat b.events)"

# The snapshot that the release has opened did hold waiting runs.
crash b
rm -r b b.events
mv b.kept b
start b "$new" "$first"
eventually handled b 2
echo "tests/upgrade/downgrade.sh: $release opens the snapshot"
