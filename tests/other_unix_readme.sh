#!/usr/bin/env bash
# Runs the README's demonstration as an ordinary user, with a binary that has the code paths of other Unix systems. Then
# checks that another user can only read. Needs root, and has its own network, processes, /tmp and /run.
#
#   tests/other_unix_readme.sh BINARY
set -euo pipefail

if [ "${2:-}" != isolated ]; then
    binary=$(realpath "${1:?a binary}")
    cd "$(dirname "${BASH_SOURCE[0]}")/.."
    exec unshare --net --pid --kill-child --mount-proc tests/other_unix_readme.sh "$binary" isolated
fi

owner=54331
other=65534

# The binary may be below /tmp, so it is opened first.
exec 3<"$1"
readme=$(<README.md)
ip link set lo up
mount -t tmpfs none /tmp
mount -t tmpfs none /run
mkdir /tmp/bin
cat <&3 >/tmp/bin/fyrd
chmod 755 /tmp/bin /tmp/bin/fyrd
# Too long for the path of a socket.
home=/tmp/$(printf 'h%.0s' {1..120})
install -d -o $owner "$home"
cd "$home"

fail() {
    echo "$0: $*" >&2
    tail -n 30 ./*.log >&2
    exit 1
}
trap 'fail "line $LINENO fails"' ERR

# as USER_ID [VARIABLE=VALUE...] COMMAND...
as() { setpriv --reuid="$1" --regid="$1" --clear-groups env -i HOME="$home" PATH=/tmp/bin:/usr/bin:/bin "${@:2}"; }

# refused TEXT COMMAND...
refused() {
    local output
    if output=$("${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then fail "expected '$1' from ${*:2}, but got: $output"; fi
}

# Repeats a command until it succeeds, for 90 seconds.
eventually() {
    for _ in $(seq 450); do
        if "$@"; then return; fi
        sleep 0.2
    done
    return 1
}

# The commands of the README's blocks. The first block keeps its terminal, so it goes to the background. A busy machine
# may need longer than the README waits.
commands=$(awk '
    /^```/ { kind = substr($0, 4); blocks += kind != ""; next }
    kind == "console" && sub(/^\$ /, "") {
        if ($1 == "cat") print "eventually test -s " $2
        print ($2 == "events" ? "eventually " : "") $0
    }
    kind == "sh" {
        if (blocks == 1 && !/(\\|&&)$/) $0 = $0 " >a.log & eventually fyrd info -rpc-addr=127.0.0.1:7373 >/dev/null"
        sub(/& sleep [0-9]+$/, "\\& eventually fyrd info -rpc-addr=127.0.0.1:7374 >/dev/null")
        print
    }
' <<<"$readme")
as $owner bash -ec "cargo() { :; }; $(declare -f eventually); $commands"
[ "$(cat deploy.log)" = v2 ]
if grep 'agent.ipc' a.log; then fail 'the agent has warned about RPC'; fi
key=$(as $owner fyrd keys export)

address=-rpc-addr=127.0.0.1:7373
[[ $(as $other fyrd members) == *alive* ]]
refused 'Permission denied' as $other fyrd event deploy v3
refused 'Permission denied' as $other fyrd keys export $address
refused 'belongs to an unknown user' as $other fyrd keys install "$key"

as 0 fyrd event deploy v3
[ "$(as 0 fyrd keys export $address)" = "$key" ]
refused "belongs to the user" as 0 fyrd keys export

# Through sudo, root needs no address for the agent of its user. This one has no home.
as $owner fyrd leave
as $other HOME= fyrd agent -node=c -bind=127.0.0.1:7948 -encrypt="$key" >c.log &
eventually grep -q 'Serf agent running' c.log
[ "$(as 0 SUDO_USER="$(id -nu $other)" fyrd keys export)" = "$key" ]
as $other fyrd event deploy v4
