#!/usr/bin/env bash
# Creates a new target directory for cargo, with the dependencies that target/debug has already compiled. Does nothing if the
# directory exists.
#
#   tests/support/reuse_dependencies.sh DIRECTORY
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

if [ ! -e "$1" ] && [ -d target/debug/build ]; then
    mkdir -p "$1.new"
    # Cargo would mistake this workspace's crates for those of the new build. The POSIX format keeps the exact times, which
    # cargo compares.
    tar -c --format=posix --exclude='*fyrd*' target/debug/build | tar -x --strip-components=1 -C "$1.new"
    mv "$1.new" "$1"
fi
