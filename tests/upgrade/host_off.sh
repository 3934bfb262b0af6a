#!/usr/bin/env bash
# Upgrades a cluster host by host, amid events, while one host is off. That host returns with the release in one run, and
# upgraded in another. Each host must handle each event once.
#
#   tests/upgrade/host_off.sh RELEASE [OLD_BINARY [NEW_BINARY]]    by default, the binaries come from the packages of tests/deb
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=SCRIPTDIR/../support/on_loopback.sh
. tests/support/on_loopback.sh

# Starts an agent with the default snapshot and no seeds. `start NAME BINARY`
start() { start_agent "$1" "$2" -profile=wan -encrypt="$key" -event-handler="user:tick=cat >>$1.events"; }

# Sends the next event from each of these hosts.
send() {
    local name
    for name in "$@"; do
        sent=$((sent + 1))
        ask "$name" event -coalesce=false tick "$sent" >/dev/null 2>&1 || fail "$name refuses event $sent"
    done
}

has_handled_all() { [ "$(sort -nu "$1.events")" = "$(seq "$sent")" ]; }

# Waits until these hosts have handled all events, and fails if one has repeated any.
check() {
    local name
    for name in "$@"; do
        eventually has_handled_all "$name"
        [ "$(wc -l <"$name.events")" = "$sent" ] || fail "$name repeats events: $(xargs <"$name.events")"
    done
}

# Upgrades a host. Its peer sends events before, during and after that. `upgrade NAME PEER`
upgrade() {
    send "$1" "$2"
    stop_agent "$1" TERM
    send "$2"
    start "$1" "$new"
    send "$1" "$2"
    check "$1" "$2"
}

for returns_as in "$old" "$new"; do
    key=$("$new" keygen)
    sent=0
    for name in a b c; do start $name "$old"; done
    for name in b c; do ask $name join "${addresses[a]}" >/dev/null; done
    for name in a b c; do eventually lists_alive $name 3; done
    send a b c
    check a b c

    stop_agent c TERM
    upgrade a b
    upgrade b a

    start c "$returns_as"
    check c
    send c a
    check a b c
    if [ "$returns_as" = "$old" ]; then upgrade c a; fi

    # A push/pull between each pair would bring any repeat before the last event.
    ask a join "${addresses[b]}" "${addresses[c]}" >/dev/null
    ask b join "${addresses[c]}" >/dev/null
    send c
    check a b c

    for name in a b c; do stop_agent $name KILL; done
    rm -r ./*.events ./*.log ./*.state
done
echo "tests/upgrade/host_off.sh: an upgrade from $release loses and repeats no event"
