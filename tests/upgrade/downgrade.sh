#!/usr/bin/env bash
# A release opens a snapshot of this version, with a stored keyring and waiting handler runs, and this version
# continues from it afterwards.
#
#   tests/upgrade/downgrade.sh RELEASE [OLD_BINARY [NEW_BINARY]]    by default, the binaries come from the packages of tests/deb
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=SCRIPTDIR/../support/on_loopback.sh
. tests/support/on_loopback.sh

# start NAME BINARY KEY. The handler blocks until the file `go` exists.
start() {
    start_agent "$1" "$2" -encrypt="$3" -snapshot="$1" \
        -event-handler="user:deploy=cat >>$1.events; until [ -e go ] || [ ! -e $work/$1.log ]; do sleep 0.1; done"
}
crash() { stop_agent "$1" KILL; }
both_alive() { lists_alive "$1" 2; }
handled() { grep -qx "$2" "$1.events"; }

first=$("$new" keygen) second=$("$new" keygen)
start a "$new" "$first"
start b "$new" "$first"
ask b join "${addresses[a]}" >/dev/null
eventually both_alive a
ask a keys rotate "$second" >/dev/null
for version in 1 2 3; do ask a event -coalesce=false deploy $version >/dev/null; done
eventually handled b 1
# One line has the clock in memory, and one the stored clock.
has_stored_events() { [ "$(ask b info | grep -c 'event_time = 4')" = 2 ]; }
eventually has_stored_events
crash b
touch go
cp -a b b.kept
stored=$(cat b/.keyring-1 b/.keyring-2 | cksum)

"$old" snapshot inspect b >inspected 2>warnings
grep -q "${addresses[a]}" inspected || fail "$release does not find the member: $(cat inspected)"
# 0.2.0 skips the entries with the stamps of events.
! grep -v '^Warning: [0-9]* entries could not be read$' warnings || fail "$release warns: $(cat warnings)"

# The release rejoins by the snapshot alone. An operator's configuration still has the original key.
: >b.log
start b "$old" "$first"
eventually handled b 2
eventually handled b 3
eventually both_alive b
ask a event -coalesce=false deploy 4 >/dev/null
eventually handled b 4
# 0.2.0 takes the results of the three events and the key history for damaged runs. It has just resumed the real ones.
! grep -E 'damaged|does not count|is unusable|left out|cannot be written' b.log |
    grep -v 'handler runs in the snapshot that are damaged: 4$' || fail "$release finds fault with the snapshot"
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
