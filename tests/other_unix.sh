#!/usr/bin/env bash
# Runs `cargo test` on Linux with the code paths of other Unix systems, in a copy of the working tree whose Linux-only code
# is disabled. The kernel is still Linux, so this shows nothing about their system calls.
#
#   tests/other_unix.sh [ARGUMENT...]    the ARGUMENTs are those of `cargo test`
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

sources=$PWD/target/other-unix/sources
export CARGO_TARGET_DIR=$PWD/target/other-unix/build

# Copies the working tree with its uncommitted changes. Git also lists deleted files. `copy_sources DIRECTORY`
copy_sources() {
    mkdir -p "$1"
    git ls-files -z --cached --others --exclude-standard |
        tar -c --null --files-from=- --ignore-failed-read | tar -x --touch -C "$1"
}

checksums() (
    cd "$1"
    find . -type f -exec sha256sum {} + | sort
)

# Keeps cargo from recompiling the files that are the same as in the last copy. `keep_times OLD NEW`
keep_times() (
    mkdir -p "$1"
    cd "$1"
    comm -12 <(checksums "$1") <(checksums "$2") | cut -d' ' -f3- |
        xargs -rd '\n' cp --preserve=timestamps --parents --target-directory="$2"
)

rm -rf "$sources.new"
copy_sources "$sources.new"
grep -rlZ --include='*.rs' 'target_os = "linux"' "$sources.new" |
    xargs -0 sed -i 's/target_os = "linux"/target_os = "none"/g'
keep_times "$sources" "$sources.new"
rm -rf "$sources"
mv "$sources.new" "$sources"

tests/support/reuse_dependencies.sh "$CARGO_TARGET_DIR"
cd "$sources"
# The core and the simulator have no system-specific code, and their tests take the longest to compile.
exec cargo test --locked -p fyrd -p fyrd-agent -p fyrd-runtime -p fyrd-keys "$@"
