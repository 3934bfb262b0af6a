#!/usr/bin/env bash
# Runs the programs of a release in one encrypted cluster: that of this machine, those for ARM under qemu, and that for
# Windows under wine. All handle events, also with another key and after a crash. `dist/build release` makes the archives.
# A release has no program for x86 with 32 bits, so this script compiles one.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
if [ $# = 0 ]; then
    tests/windows.sh prefix
    CARGO_TARGET_I686_UNKNOWN_LINUX_GNU_LINKER=i686-linux-gnu-gcc CARGO_TARGET_DIR=target \
        cargo build --locked --bin fyrd --target i686-unknown-linux-gnu
    exec unshare --net --pid --fork --kill-child --mount-proc "$0" inside
fi
ip link set lo up
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export WINEPREFIX=$PWD/target/wine/prefix WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml="
unset DISPLAY WAYLAND_DISPLAY

declare -A programs=(
    [x86_64-linux]=$work/x86_64-linux/fyrd
    [aarch64-linux]="qemu-aarch64 -L /usr/aarch64-linux-gnu $work/aarch64-linux/fyrd"
    [armv7-linux]="qemu-arm -L /usr/arm-linux-gnueabihf $work/armv7-linux/fyrd"
    # The processor itself runs this program. Under qemu-i386 7.2, threads lose their thread-local variables.
    [i686-linux]="/usr/i686-linux-gnu/lib/ld-linux.so.2 --library-path /usr/i686-linux-gnu/lib $PWD/target/i686-unknown-linux-gnu/debug/fyrd"
    [x86_64-windows]="/usr/lib/wine/wine64 $work/x86_64-windows/fyrd.exe"
)
# Wine listens on all addresses, so each agent has a port of its own.
declare -A ports=([x86_64-linux]=7001 [aarch64-linux]=7002 [armv7-linux]=7003 [x86_64-windows]=7004 [i686-linux]=7005)
declare -A processes
# qemu has no sock_diag, so its agents cannot tell which user a client is.
export FYRD_RPC_AUTH=token

fail() {
    tail -n 20 "$work"/*/log
    echo "tests/dist/systems.sh: $*"
    exit 1
} >&2
eventually() {
    for _ in $(seq 900); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.1
    done
    fail "never: $*"
}

# fyrd SYSTEM COMMAND ARGUMENT...: runs a command with the program for this system, for the agent of the same system.
fyrd() { ${programs[$1]} "$2" -rpc-addr="127.0.0.1:1${ports[$1]}" "${@:3}"; }

# start SYSTEM OPTION...: starts the agent. Its handler writes a line for each event.
start() {
    local files=$work/$1/
    if [[ $1 = *windows ]]; then files=Z:${files//\//\\}; fi
    ${programs[$1]} agent -node="$1" -bind="127.0.0.1:${ports[$1]}" -rpc-addr="127.0.0.1:1${ports[$1]}" -profile=local \
        -keyring-file="${files}keyring" -snapshot="${files}snapshot" \
        -event-handler="user=echo handled>>${files}handled" "${@:2}" >>"$work/$1/log" 2>&1 &
    processes[$1]=$!
}

all_alive() {
    local system
    for system in "${!ports[@]}"; do
        [ "$("$work/x86_64-linux/fyrd" members -rpc-addr="127.0.0.1:1${ports[$system]}" -status=alive | wc -l)" = 5 ] || return
    done
}

is_free() { [ -z "$(ss --no-header --listening --tcp --udp "sport = :$1")" ]; }

# all_handled COUNT: each agent has handled this many events.
all_handled() {
    local system
    for system in "${!ports[@]}"; do [ "$(wc -l <"$work/$system/handled")" = "$1" ] || return; done
}

for system in "${!ports[@]}"; do
    mkdir "$work/$system"
    [ "$system" != i686-linux ] || continue
    archive=$(ls target/dist/fyrd-*-"$system".*)
    case $archive in
        *.zip) unzip -q -j "$archive" '*/fyrd.exe' -d "$work/$system" ;;
        *) tar -xzf "$archive" -C "$work/$system" --strip-components=1 --wildcards '*/fyrd' ;;
    esac
done
key=$("$work/x86_64-linux/fyrd" keygen)
for system in "${!ports[@]}"; do
    echo "[\"$key\"]" >"$work/$system/keyring"
    start "$system" -retry-join=127.0.0.1:7001 -retry-interval=1s
done
eventually all_alive
fyrd aarch64-linux event first
eventually all_handled 1

fyrd armv7-linux keys rotate
for system in "${!ports[@]}"; do
    if grep -F "$key" "$work/$system/keyring"; then fail "$system keeps the old key"; fi
done
fyrd x86_64-windows event second
eventually all_handled 2

# Only the snapshot tells them whom to join.
for system in "${!ports[@]}"; do
    kill -KILL "${processes[$system]}"
    wait "${processes[$system]}" 2>/dev/null || true
    if [[ $system = *windows ]]; then
        # The server of wine 8 can keep the sockets of a killed program open until it exits itself.
        /usr/lib/wine/wineserver64 --kill || true
        eventually is_free "${ports[$system]}"
        /usr/lib/wine/wineserver64 --wait
    fi
    start "$system"
    eventually grep -F 're-join' "$work/$system/log"
    eventually all_alive
done
fyrd armv7-linux event third
eventually all_handled 3
echo "tests/dist/systems.sh: ${!ports[*]} agree"
