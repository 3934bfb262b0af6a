#!/usr/bin/env bash
# Builds a release, checks its packages and archives, and uses them: the Debian package on a host with systemd, the static
# program where nothing else is, the container file in a layer over this system, the programs for all systems in a cluster.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() { echo "tests/dist.sh: $*" >&2; exit 1; }

# in_layer SCRIPT FILE...: runs a shell script as root of the layer, with these files in /tmp/dist.
in_layer() {
    local script=$1
    shift
    # shellcheck disable=SC2016 # The inner shell expands them.
    unshare --mount --net --pid --fork --kill-child bash -c '
        set -euo pipefail
        script=$1
        shift
        layer=$(mktemp -d)
        mount -t tmpfs tmpfs "$layer"
        mkdir "$layer"/{upper,work,root}
        mount -t overlay overlay -o "lowerdir=/,upperdir=$layer/upper,workdir=$layer/work" "$layer/root"
        mount -t tmpfs tmpfs "$layer/root/tmp"
        mount -t tmpfs tmpfs "$layer/root/run"
        mount -t proc proc "$layer/root/proc"
        mount --rbind /dev "$layer/root/dev"
        mkdir "$layer/root/tmp/dist"
        cp "$@" "$layer/root/tmp/dist"
        exec chroot "$layer/root" bash -euc "$script"
    ' in_layer "$script" "$@"
}

export PROFILE=${PROFILE:-dev}
out=target/dist
notices=THIRD-PARTY-NOTICES.txt

# A missing tool is named before anything is compiled.
bare=$(mktemp -d)
for program in cargo rustc; do ln -s "$(command -v $program)" "$bare"; done
if said=$(PATH=$bare:/usr/bin:/bin CARGO_HOME=$bare timeout 60 dist/build deb 2>&1) ||
    ! grep -q 'cargo install --locked cargo-deb' <<<"$said"; then
    fail "dist/build does not name a missing tool at once: $said"
fi
rm -r "$bare"

rm -rf "$out"
dist/build release
(cd "$out" && sha256sum --check --quiet SHA256SUMS)
[ "$(wc -l <"$out/SHA256SUMS")" = 11 ] || fail "a release has other files: $(cat "$out/SHA256SUMS")"
REVISION=2 dist/build deb
debs=("$out"/fyrd_*-1_"$(dpkg --print-architecture)".deb "$out"/fyrd_*-2_*.deb)

for package in "$out"/fyrd_*-1_*.deb; do
    lintian --allow-root --fail-on error,warning "$package"
    grep -q "/$notices\$" <<<"$(dpkg-deb -c "$package")" || fail "$package has no $notices"
    # The processor for which the program is, as readelf names it.
    architecture=$(dpkg-deb -f "$package" Architecture)
    declare -A processors=([amd64]=X86-64 [arm64]=AArch64 [armhf]=ARM)
    dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/bin/fyrd >"$out/program"
    readelf -h "$out/program" | grep -q "Machine: .*${processors[$architecture]}\$" || fail "$package has another's program"
    needed=$(readelf -V "$out/program" | grep -o 'GLIBC_[0-9.]*' | sort -V | tail -n 1)
    dpkg-deb -f "$package" Depends | grep -qF "libc6 (>= ${needed#GLIBC_})" || fail "$package needs $needed"
done
for package in "$out"/fyrd-*.rpm; do
    listed=$(rpm -qpl "$package")
    for file in /usr/bin/fyrd /usr/lib/systemd/system/fyrd{,-leave}.service /usr/share/fyrd/after-upgrade \
        /usr/share/man/man1/fyrd-agent.1.gz "/usr/share/doc/fyrd/$notices"; do
        grep -qx "$file" <<<"$listed" || fail "$package has no $file"
    done
    # cargo-generate-rpm takes a path that names no file for the text of the script.
    for script in pre:PREIN post:POSTIN preun:PREUN postun:POSTUN posttrans:POSTTRANS; do
        source=dist/rpm/${script%:*}.sh
        [ "$(rpm -qp --queryformat "%{${script#*:}}" "$package")" = "$(cat "$source")" ] || fail "$package lacks $source"
    done
done
for archive in "$out"/fyrd-*-linux.tar.gz "$out"/fyrd-*-linux-static.tar.gz; do
    listed=$(tar -tzf "$archive")
    for file in fyrd man/fyrd.1 completions/fyrd.bash fyrd.schema.json systemd/fyrd.service docs/first-cluster.md "$notices"; do
        grep -q "^[^/]*/$file\$" <<<"$listed" || fail "$archive has no $file"
    done
done
listed=$(unzip -Z1 "$out"/fyrd-*-windows.zip)
for file in fyrd.exe _fyrd.ps1 fyrd.schema.json README-Windows.txt docs/compatibility.md "$notices"; do
    grep -q "^[^/]*/$file\$" <<<"$listed" || fail "the archive for Windows has no $file"
done
for crate in aes-gcm sled tokio windows-service; do
    grep -q "^$crate v" "$out/files/doc/$notices" || fail "$notices does not name $crate"
done
for file in src/unicode_tables/LICENSE-UNICODE src/spin/LICENSE src/vendor/self_cell/LICENSE; do
    grep -q "^$file:" "$out/files/doc/$notices" || fail "$notices lacks a library's $file"
done
grep -q 'the mingw-w64 project' <<<"$(unzip -p "$out"/fyrd-*-windows.zip "*/$notices")" ||
    fail "the archive for Windows lacks the notice of MinGW-w64"
for page in "$out"/files/man/*.1; do
    [ -z "$(man -l --warnings=w -Tutf8 "$page" 2>&1 >/dev/null)" ] || fail "$page is no good manual page"
    if sed '/^\.\(nf\|EX\)/,/^\.\(fi\|EE\)/d' "$page" | grep '^ '; then fail "$page has paragraphs that are broken by a blank"; fi
done
bash -n "$out/files/completions/fyrd.bash"

# What an operator does with the package, on a host with systemd. It has the address of the README's seed, or its events
# would wait for a join.
hosts=$(mktemp -d)/hosts
tests/hosts.sh up "$hosts" 1 --network 10.0.0 --while $$
root=$(tests/hosts.sh root "$hosts" 1)
mkdir "$root/tmp/dist"
cp tests/dist/host.sh "${debs[@]}" "$root/tmp/dist"
# The same files, as the host sees them.
names=("${debs[@]##*/}")
tests/hosts.sh on "$hosts" 1 bash /tmp/dist/host.sh "${names[@]/#//tmp/dist/}" || fail "the package does not work on a host"
tests/hosts.sh down "$hosts"

for case in first_installation fixed_ids; do
    in_layer "bash /tmp/dist/rpm.sh $case /tmp/dist/*.rpm" tests/dist/rpm.sh "$out"/fyrd-*."$(uname -m)".rpm ||
        fail "the RPM fails the case $case"
done

# The package that other tests install is this one, made without cargo-deb.
unpacked=$(mktemp -d)
dpkg-deb -R "${debs[0]}" "$unpacked/real"
dpkg-deb -R "$(tests/deb)" "$unpacked/quick"
rm -r "$unpacked"/*/DEBIAN "$unpacked"/*/usr/share/doc/fyrd/changelog.Debian.gz
# That package always has the program of the dev profile.
[ "$PROFILE" = dev ] || rm "$unpacked"/*/usr/bin/fyrd
diff -r "$unpacked/real" "$unpacked/quick" || fail "tests/deb makes another package than cargo-deb"
rm -r "$unpacked"

# The static program where nothing else is but devices: it finds names by the files that are there, and talks to an agent
# of its own.
alone=$(mktemp -d)
trap 'rm -rf "$alone"' EXIT
mkdir "$alone"/{etc,tmp,dev}
echo '127.0.0.1 localhost' >"$alone/etc/hosts"
tar -xzf "$out"/fyrd-*-linux-static.tar.gz -C "$alone" --strip-components=1 --wildcards '*/fyrd'
if grep -qa 'nsswitch.conf' "$alone/fyrd"; then fail "the static program loads modules of the host's C library"; fi
for folder in "$PWD" "${CARGO_HOME:-$HOME/.cargo}"; do
    if grep -qaF "$folder/" "$alone/fyrd"; then fail "the program names the folder $folder, where it was built"; fi
done
# shellcheck disable=SC2016
unshare --mount --net --pid --fork --kill-child bash -euc '
mount --rbind /dev "$0/dev"
ip link set lo up
chroot "$0" /fyrd agent -node=alone -bind=127.0.0.1 -join=localhost -snapshot=/tmp/store >"$0/log" 2>&1 &
for _ in $(seq 900); do
    if chroot "$0" /fyrd members -rpc-addr=localhost:7373 2>/dev/null | grep -q "alone .* alive"; then exit 0; fi
    sleep 0.1
done
cat "$0/log"
exit 1' "$alone" || fail "the static program does not run alone"

# The steps of the container file, without an engine: the last stage over this system in place of the bare one, with the
# program that is built already, then the agent as the first process of its own, as the user that the file says.
# shellcheck disable=SC2016
in_layer '
fail() { echo "in the container: $*" >&2; exit 1; }
eventually() { for _ in $(seq 900); do if "$@" >/dev/null 2>&1; then return; fi; sleep 0.1; done; fail "never: $*"; }
words() { tr -d "[],\"" <<<"$1"; }
# The bare system of the container has no Serf, and no user with the ID that the file takes.
rm -f /usr/bin/serf
if taken=$(getent passwd 999); then userdel "${taken%%:*}"; fi
while read -r order rest; do
    case $order in
        "" | "#"* | FROM | VOLUME | EXPOSE) ;;
        COPY)
            [ "${rest%% *}" = --from=build ] || fail "COPY $rest is not known to this test"
            install -D "/tmp/dist/${rest##*/}" "${rest##* }"
            ;;
        RUN) sh -c "$rest" ;;
        USER) user=$rest ;;
        # shellcheck disable=SC2163,SC2086
        ENV) export $rest ;;
        STOPSIGNAL) signal=${rest#SIG} ;;
        HEALTHCHECK) health=$(words "${rest#CMD }") ;;
        ENTRYPOINT) entry=$(words "$rest") ;;
        CMD) command=$(words "$rest") ;;
        *) fail "$order is not known to this test" ;;
    esac
done < <(sed -n "/^FROM .*debian:/,\$p" /tmp/dist/Containerfile | sed -e ":a" -e "/\\\\$/{N;s/\\\\\n//;ba}")
ip link set lo up
env -u FYRD_SNAPSHOT fyrd agent -node=peer -bind=127.0.0.1:7950 -rpc-addr=127.0.0.1:7951 >/tmp/peer.log 2>&1 &
eventually fyrd members -rpc-addr=127.0.0.1:7951
export FYRD_BIND=127.0.0.1 FYRD_NODE=inside FYRD_RETRY_JOIN=127.0.0.1:7950
# shellcheck disable=SC2086
unshare --pid --fork --mount-proc setpriv --reuid="$user" --regid="$user" --clear-groups --no-new-privs \
    $entry $command >/tmp/inside.log 2>&1 &
engine=$!
is() { fyrd members -rpc-addr=127.0.0.1:7951 -status="$1" | grep -q "^inside "; }
eventually is alive
# shellcheck disable=SC2086
setpriv --reuid="$user" --regid="$user" --clear-groups $health >/dev/null || fail "it is not healthy"
first=$(pgrep -P "$engine")
[ "$(stat -c %U "/proc/$first")" = "$user" ] || fail "it runs as another user"
kill -s "$signal" "$first"
wait "$engine" || { cat /tmp/inside.log; fail "it does not end in good order"; }
eventually is left
[ -d /var/lib/fyrd/snapshot ] || fail "it has no memory"
' dist/Containerfile "$out/files/bin/fyrd" "$out/files/doc/$notices"
tests/dist/systems.sh
echo "tests/dist.sh: all is well"
