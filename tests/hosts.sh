#!/usr/bin/env bash
# Starts real Debian hosts on this machine, for tests. Each host has its own systemd as process 1, its own network address,
# and a copy of this machine's file system that is thrown away afterwards. A host starts in about a second.
#
#   hosts.sh up DIR N [OPTION...]  starts N hosts; DIR must not exist
#       --package FILE.deb         installs this package on each host
#       --names a,b,c              names the hosts; without it they are h1, h2, h3, ...
#       --network 10.0.0           gives host K the address 10.0.0.K; without it 10.77.0.K
#       --while PID                takes the hosts down when this process ends
#   hosts.sh on DIR K COMMAND...   runs a command on host K as root; without a command, a shell
#   hosts.sh root DIR K            prints the path of host K's file system, to copy files in and out
#   hosts.sh cable DIR K out|in    pulls the network cable of host K, or plugs it in again
#   hosts.sh plug DIR K BRIDGE     moves host K to another bridge, also for later boots; at first, all are on `lan`
#   hosts.sh power DIR K off|on    cuts the power of host K, or boots it again with the files that it had
#   hosts.sh reboot DIR K          shuts host K down in good order, and boots it again
#   hosts.sh down DIR              stops all hosts and removes DIR
#
# It needs root, cgroup v2, and the packages systemd, dbus, iproute2, procps and util-linux. It also works in a privileged
# container. Packages that the hosts need are installed on this machine before `up`; their services do not start on
# the hosts by themselves. The hosts' network leads nowhere else, and this machine's processes, network and files stay as
# they are.
set -euo pipefail

usage() {
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2
    exit 2
}

fail() {
    echo "hosts.sh: $*" >&2
    exit 1
}

self=$(realpath "$0")
path=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
PATH=$PATH:$path

check_machine() {
    local missing=() part program
    [ "$(id -u)" = 0 ] || fail "hosts need root"
    for part in systemd:/lib/systemd/systemd dbus:dbus-daemon iproute2:ip procps:pgrep util-linux:nsenter; do
        program=${part#*:}
        command -v "$program" >/dev/null || missing+=("${part%%:*}")
    done
    [ ${#missing[@]} = 0 ] || fail "these packages are missing: ${missing[*]}"
}

# Prints the folder for the control groups of hosts.
groups_of_hosts() {
    local folder
    for folder in /sys/fs/cgroup/unified /sys/fs/cgroup; do
        if [ -w "$folder/cgroup.procs" ] && [ -e "$folder/cgroup.controllers" ]; then
            echo "$folder"
            return
        fi
    done
    fail "cgroup v2 is not mounted here, or cannot be written: a container has to be privileged"
}

pid_of() {
    cat "$1/$2/pid" 2>/dev/null || fail "$1 has no host $2 that runs"
}

# Runs as the first process in the namespaces of a host: mounts what a kernel would, then becomes systemd.
boot() {
    local root=$1 name=$2 device
    mount --make-rprivate /
    mount -t proc proc "$root/proc"
    mount -t sysfs -o ro sysfs "$root/sys"
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
    mount -t tmpfs -o mode=755 tmpfs "$root/run"
    mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
    mount -t tmpfs -o mode=755 tmpfs "$root/dev"
    mkdir "$root/dev/pts" "$root/dev/shm"
    for device in null zero full random urandom tty; do
        touch "$root/dev/$device"
        mount --bind "/dev/$device" "$root/dev/$device"
    done
    mount -t devpts -o newinstance,ptmxmode=0666,mode=620,gid=5 devpts "$root/dev/pts"
    ln -s pts/ptmx "$root/dev/ptmx"
    ln -s /proc/self/fd "$root/dev/fd"
    mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
    hostname "$name"
    # `start` adds the interface from outside. Serf exits if it starts before the host has an address.
    for _ in $(seq 1200); do
        [ -z "$(ip -4 -o address show dev eth0 up 2>/dev/null)" ] || break
        sleep 0.05
    done
    mkdir "$root/run/old"
    cd "$root"
    pivot_root . run/old
    cd /
    umount -l /run/old
    exec /usr/bin/env -i container=other "PATH=$path" /lib/systemd/systemd --system --log-target=console \
        --unit=multi-user.target
}

# Makes the file system of host K.
make_host() {
    local dir=$1 k=$2 group=$3 root=$1/$2/root unit
    mkdir -p "$dir/$k"/{up,work,root}
    echo "$group/$(cat "$dir/net")-$k" >"$dir/$k/group"
    echo lan >"$dir/$k/bridge"
    mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/$k/up,workdir=$dir/$k/work" "$root"
    # Services that this machine starts by itself, and those that would touch its hardware.
    rm -rf "$root"/etc/systemd/system/*.wants "$root/usr/sbin/policy-rc.d" "$root/etc/machine-id" "$root/var/log/journal"
    mkdir -p "$root/etc/systemd/system" "$root/var/log/journal"
    for unit in systemd-{udevd,udev-trigger,sysctl,modules-load,remount-fs,logind,timesyncd,random-seed,pstore}.service \
        systemd-udevd-{kernel,control}.socket getty.target console-getty.service sys-kernel-{debug,tracing,config}.mount \
        dev-{hugepages,mqueue}.mount proc-sys-fs-binfmt_misc.automount; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    # Indexing the manual pages takes longer than the rest of an installation.
    rm -f "$root/var/lib/man-db/auto-update"
    : >"$root/etc/fstab"
    sed -n "${k}p" "$dir/names" >"$root/etc/hostname"
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    {
        echo '127.0.0.1 localhost'
        awk -v network="$(cat "$dir/network")" '{ print network "." NR, $0 }' "$dir/names"
    } >"$root/etc/hosts"
}

# Starts host K with the files that it has.
start() {
    local dir=$1 k=$2 home=$1/$2 net address group name parent pid=''
    net=$(cat "$dir/net")
    address=$(cat "$dir/network").$k
    group=$(cat "$home/group")
    name=$(cat "$home/root/etc/hostname")
    mkdir -p "$group"
    # The subshell must have no other child than the new host.
    (
        echo "$BASHPID" >"$group/cgroup.procs"
        exec setsid unshare --mount --pid --fork --uts --ipc --net --cgroup \
            "$self" boot "$home/root" "$name" >"$home/console" 2>&1 </dev/null
    ) &
    parent=$!
    for _ in $(seq 200); do
        pid=$(pgrep -P "$parent" || true)
        [ -z "$pid" ] || break
        sleep 0.05
    done
    [ -n "$pid" ] || fail "host $k did not start: $(tail -5 "$home/console")"
    echo "$pid" >"$home/pid"
    ip -n "$net" link add "h$k" type veth peer name eth0 netns "$pid" ||
        fail "host $k ended at once: $(tail -5 "$home/console")"
    ip -n "$net" link set "h$k" master "$(cat "$home/bridge")" up
    nsenter -t "$pid" -n ip -batch - <<BATCH
link set lo up
link set eth0 address $(printf '02:00:0a:4d:%02x:%02x' $((k / 256)) $((k % 256)))
addr add $address/24 dev eth0
link set eth0 up
BATCH
}

# Waits until systemd of host K has started everything.
wait_for() {
    local pid
    pid=$(pid_of "$1" "$2")
    for _ in $(seq 600); do
        case $(nsenter -t "$pid" -a systemctl is-system-running 2>/dev/null || true) in
            running | degraded) return ;;
        esac
        sleep 0.1
    done
    fail "host $2 has not finished its start after a minute: $(tail -20 "$1/$2/console")"
}

# Ends every process of host K at once, as a power cut does. What was written to its disk stays, unlike after a real one.
stop() {
    local home=$1/$2 pid
    if pid=$(cat "$home/pid" 2>/dev/null); then
        kill -9 "$pid" 2>/dev/null || true
        for _ in $(seq 100); do
            kill -0 "$pid" 2>/dev/null || break
            sleep 0.05
        done
        rm -f "$home/pid"
    fi
    # The last processes leave their groups a moment later.
    for _ in $(seq 100); do
        find "$(cat "$home/group")" -depth -type d -exec rmdir {} + 2>/dev/null || true
        [ -e "$(cat "$home/group")" ] || break
        sleep 0.05
    done
    ip -n "$(cat "$1/net")" link del "h$2" 2>/dev/null || true
}

reboot() {
    local pid
    pid=$(pid_of "$1" "$2")
    nsenter -t "$pid" -a systemctl start --no-block --job-mode=replace-irreversibly poweroff.target
    timeout 90 tail --pid="$pid" -s 0.1 -f /dev/null || fail "host $2 does not shut down: $(tail -20 "$1/$2/console")"
    stop "$1" "$2"
    start "$(realpath "$1")" "$2"
    wait_for "$1" "$2"
}

install_package() {
    local dir=$1 k=$2 package=$3 log=$1/$2/installed
    cp "$package" "/proc/$(pid_of "$dir" "$k")/root/tmp/package.deb"
    "$self" on "$dir" "$k" dpkg --install --force-unsafe-io /tmp/package.deb >"$log" 2>&1 </dev/null ||
        fail "the package cannot be installed: $(cat "$log")"
}

up() {
    [ $# -ge 2 ] || usage
    local dir=$1 count=$2 group package='' names='' network=10.77.0 owner='' k waiting=()
    shift 2
    while [ $# -ge 2 ]; do
        case $1 in
            --package) package=$2 ;;
            --names) names=$2 ;;
            --network) network=$2 ;;
            --while) owner=$2 ;;
            *) usage ;;
        esac
        shift 2
    done
    [ $# = 0 ] || usage
    [[ "$count" =~ ^[1-9][0-9]{0,2}$ && "$count" -le 254 ]] || fail "$count is no number of hosts: 1 to 254"
    [ -z "$package" ] || [ -r "$package" ] || fail "there is no package $package"
    check_machine
    group=$(groups_of_hosts)
    mkdir "$dir" || fail "$dir must be a new folder"
    dir=$(realpath "$dir")
    # Global, because the trap runs outside of this function.
    half_up=$dir
    trap 'down "$half_up"' EXIT
    mount -t tmpfs tmpfs "$dir"
    # Hosts of several folders stand side by side.
    mktemp -u hosts-XXXXXXXX >"$dir/net"
    echo "$network" >"$dir/network"
    [ -n "$names" ] || names=$(seq -f 'h%g' -s, "$count")
    tr , '\n' <<<"$names" >"$dir/names"
    [ "$(wc -l <"$dir/names")" = "$count" ] || fail "--names has to name $count hosts"
    ip netns add "$(cat "$dir/net")"
    ip -n "$(cat "$dir/net")" link add lan type bridge
    ip -n "$(cat "$dir/net")" link set lan up
    for ((k = 1; k <= count; k++)); do
        make_host "$dir" "$k" "$group"
        start "$dir" "$k"
    done
    for ((k = 1; k <= count; k++)); do
        wait_for "$dir" "$k"
        if [ -n "$package" ]; then
            install_package "$dir" "$k" "$package" &
            waiting+=($!)
        fi
    done
    for k in "${waiting[@]}"; do wait "$k"; done
    trap - EXIT
    if [ -n "$owner" ]; then
        setsid "$self" guard "$dir" "$owner" >/dev/null 2>&1 </dev/null &
    fi
}

# Takes the hosts down once a process has ended.
guard() {
    tail --pid="$2" -f /dev/null
    [ ! -e "$1/net" ] || down "$1"
}

down() {
    local dir home
    dir=$(realpath "$1")
    [ -e "$dir/net" ] || fail "$1 holds no hosts"
    for home in "$dir"/[0-9]*; do
        [ -e "$home/group" ] || continue
        stop "$dir" "${home##*/}"
        umount -l "$home/root" || true
    done
    ip netns del "$(cat "$dir/net")" 2>/dev/null || true
    umount -l "$dir"
    rmdir "$dir"
}

case ${1-} in
    up) up "${@:2}" ;;
    on)
        [ $# -ge 3 ] || usage
        pid=$(pid_of "$2" "$3")
        shift 3
        [ $# -gt 0 ] || set -- bash -l
        exec nsenter -t "$pid" -a -- env -i "PATH=$path" HOME=/root LANG=C.UTF-8 "TERM=${TERM:-dumb}" "$@"
        ;;
    root)
        [ $# = 3 ] || usage
        pid=$(pid_of "$2" "$3")
        echo "/proc/$pid/root"
        ;;
    cable)
        case ${4-} in
            out) state=down ;;
            in) state=up ;;
            *) usage ;;
        esac
        ip -n "$(cat "$2/net")" link set "h$3" "$state"
        ;;
    plug)
        [ $# = 4 ] || usage
        net=$(cat "$2/net")
        ip -n "$net" link show "$4" >/dev/null 2>&1 || ip -n "$net" link add "$4" up type bridge
        ip -n "$net" link set "h$3" master "$4"
        echo "$4" >"$2/$3/bridge"
        ;;
    power)
        case ${4-} in
            off) stop "$2" "$3" ;;
            on)
                start "$(realpath "$2")" "$3"
                wait_for "$2" "$3"
                ;;
            *) usage ;;
        esac
        ;;
    reboot)
        [ $# = 3 ] || usage
        reboot "$2" "$3"
        ;;
    down)
        [ $# = 2 ] || usage
        down "$2"
        ;;
    # What the script says to itself.
    boot) boot "$2" "$3" ;;
    guard) guard "$2" "$3" ;;
    *) usage ;;
esac
