# Helpers for scripts that run agents of two versions as processes, on loopback addresses. The script's arguments are
# `RELEASE [OLD_BINARY [NEW_BINARY]]`; by default, the binaries come from the packages of tests/deb. This file sets $release,
# $old and $new, and changes to the temporary directory $work.
# shellcheck shell=bash disable=SC2034

release=${1:?the commit of a release}

work=$(mktemp -d)
declare -A pids
finish() {
    kill -9 "${pids[@]}" 2>/dev/null || true
    wait 2>/dev/null
    rm -rf "$work"
}
trap finish EXIT
fail() { echo "$0: $*" >&2; tail -n 30 "$work"/*.log >&2; exit 1; }
trap 'fail "line $LINENO fails"' ERR

# Prints the path of the binary in a package. `unpack NAME [COMMIT]`
unpack() {
    local package
    package=$(tests/deb "${@:2}") && dpkg-deb --extract "$package" "$work/$1" && echo "$work/$1/usr/bin/fyrd"
}
new=$(realpath "${3:-$(unpack new)}")
old=$(realpath "${2:-$(unpack old "$release")}")
cd "$work" || exit

network=127.$((RANDOM % 200 + 20)).$((RANDOM % 250))
declare -A addresses=([a]=$network.1:17946 [b]=$network.2:17946 [c]=$network.3:17946)

# ask NAME SUBCOMMAND [ARGUMENT...]
ask() { "$new" "$2" -rpc-addr="unix:$work/$1.sock" "${@:3}"; }

# Repeats a command until it succeeds, for 90 seconds.
eventually() {
    for _ in $(seq 450); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    fail "never: $*"
}

# Starts an agent, which logs to NAME.log. `start_agent NAME BINARY [FLAG...]`
start_agent() {
    STATE_DIRECTORY=$work/$1.state "$2" agent -node="$1" -bind="${addresses[$1]}" -rpc-addr="unix:$work/$1.sock" "${@:3}" \
        >>"$1.log" 2>&1 &
    pids[$1]=$!
    eventually ask "$1" info
}

# stop_agent NAME SIGNAL
stop_agent() {
    kill "-$2" "${pids[$1]}"
    wait "${pids[$1]}" 2>/dev/null || true
    unset "pids[$1]"
}

# lists_alive NAME COUNT
lists_alive() { [ "$(ask "$1" members -status=alive | wc -l)" = "$2" ]; }
