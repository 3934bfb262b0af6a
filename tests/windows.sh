#!/usr/bin/env bash
# The Windows side, as far as Linux can show it: builds the program for Windows, without warnings, and runs the unit tests
# under wine. tests/agent/windows.rs starts what this script leaves in target/: the program, and a wine prefix to run it in.
# `tests/windows.sh build` only builds, and `tests/windows.sh prefix` only makes the prefix.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

prefix=$PWD/target/wine/prefix

target=x86_64-pc-windows-gnu
export CARGO_TARGET_DIR=target/windows RUSTFLAGS=-Dwarnings
export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_LINKER=x86_64-w64-mingw32-gcc
# What tests run may be slow, and is soon built.
cargo=(cargo --config 'profile.dev.debug=false')
for package in fyrd-core fyrd-keys fyrd-sim; do
    cargo+=(--config "profile.dev.package.$package.opt-level=0")
done
# Debian's `wine` asks for its 32-bit half at each start; the program behind it does not.
export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=/usr/lib/wine/wine64

export WINEPREFIX=$prefix WINEDEBUG=-all WINEDLLOVERRIDES="mscoree,mshtml="
unset DISPLAY WAYLAND_DISPLAY

# wine before 9 lacks the library from which Rust's standard library draws random bytes; this one asks the
# system by an older name.
build_missing_library() {
    x86_64-w64-mingw32-gcc -shared -Wall -Werror -o "$1" -xc - -ladvapi32 <<'C'
#include <windows.h>
BOOLEAN NTAPI SystemFunction036(PVOID, ULONG);
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T len)
{
    return SystemFunction036(data, (ULONG)len) != 0;
}
C
}

make_prefix() {
    local new=$prefix.new
    rm -rf "$new"
    mkdir -p "$(dirname "$prefix")"
    WINEPREFIX=$new timeout 180 /usr/lib/wine/wine64 wineboot -i
    WINEPREFIX=$new timeout 60 /usr/lib/wine/wineserver64 -w
    local library=$new/drive_c/windows/system32/bcryptprimitives.dll
    [ -e "$library" ] || build_missing_library "$library"
    rm -rf "$prefix"
    mv "$new" "$prefix"
}

if [ "${1:-}" = prefix ]; then
    [ -d "$prefix" ] || make_prefix
    exit
fi

# One command for all, so that nothing is built twice with other features of the libraries. The core and the simulator
# know no system, so only Linux tests them. The program comes with a test program of its package; that one is empty
# here, for it runs on Linux.
all=(--locked --target "$target" -p fyrd -p fyrd-agent -p fyrd-runtime -p fyrd-keys --lib --test agent)
"${cargo[@]}" test "${all[@]}" --no-run
[ "${1:-}" != build ] || exit 0

[ -d "$prefix" ] || make_prefix
# The ignored tests include those that change the machine, which here is only the prefix. The first skipped test needs Serf.
# The others only compute, as on Linux, and take half a minute each in this unoptimised build.
timeout 400 "${cargo[@]}" test "${all[@]}" --no-fail-fast -- --include-ignored \
    --skip serfs_cli_works_against_this_server \
    --skip stream_messages_round_trip_up_to_the_size_limit \
    --skip endless_templates_are_stopped \
    --skip encoded_requests_are_decoded_unchanged
