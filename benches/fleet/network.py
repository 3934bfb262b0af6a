"""Network namespaces whose loopback carries nothing but gossip, and links between two of them.

The benchmark itself runs in one namespace, and each cluster in another. Agents of a cluster have addresses of
10.80.0.0/16 on its loopback, so the counters of the loopback count only gossip, for every implementation. RPC uses a
veth pair and is not counted. Namespaces and tunnels end with the process, so nothing has to be cleaned up.
"""
import contextlib
import ctypes
import fcntl
import heapq
import itertools
import os
import random
import select
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import NamedTuple

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
# The length of the longest packet: the loopback's MTU and the headers in front.
PACKET_MAX = 70_000
# The highest host of each /16 is the source of streams, as 127.0.0.1 is on a loopback.
SOURCE = "255.254"
# The beginning of the name of each interface to another network.
FAR = "far"
# A link with limited bandwidth drops a packet that would be queued for longer than this.
QUEUE_S = 1.0


def checked(result: int, what: str) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def current_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def ip(batch: str) -> None:
    """Runs commands of `ip` in the namespace of this thread. Each line is a command."""
    done = subprocess.run(["ip", "-batch", "-"], input=batch, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"ip: {done.stderr.strip()} in: {batch}")


class Traffic(NamedTuple):
    """The traffic on the loopback of a network, in bytes and packets. The bytes include the IP headers, and 14 bytes of
    Ethernet header for each packet. The kernel may count several segments of a stream as one packet."""

    at: float
    bytes: int
    packets: int


class Network:
    """One namespace. `number` selects its RPC network, and `region` its gossip addresses 10.{80 + region}.0.0/16."""

    def __init__(self, number: int, region: int = 0):
        self.number, self.region = number, region
        home = current_namespace()
        try:
            checked(LIBC.unshare(CLONE_NEWNET), "unshare")
            self.handle = current_namespace()
        finally:
            checked(LIBC.setns(home, CLONE_NEWNET), "setns")
            os.close(home)
        inside = f"/proc/{os.getpid()}/fd/{self.handle}"
        ip(
            f"link add rpc{number} type veth peer name rpc netns {inside}\n"
            f"addr add 10.90.{number}.1/24 dev rpc{number}\nlink set rpc{number} up\n"
        )
        with self.entered():
            ip(
                f"link set lo up\naddr add {self.prefix}.{SOURCE}/32 dev lo\n"
                f"route add local {self.prefix}.0.0/16 dev lo src {self.prefix}.{SOURCE}\n"
                f"addr add {self.rpc_address}/24 dev rpc\nlink set rpc up\n"
            )

    @property
    def prefix(self) -> str:
        return f"10.{80 + self.region}"

    @property
    def rpc_address(self) -> str:
        return f"10.90.{self.number}.2"

    def address(self, index: int) -> str:
        return f"{self.prefix}.{1 + index // 250}.{1 + index % 250}"

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Moves this thread, and the processes that it starts, into the namespace. Existing sockets do not move."""
        home = current_namespace()
        checked(LIBC.setns(self.handle, CLONE_NEWNET), "setns")
        try:
            yield
        finally:
            checked(LIBC.setns(home, CLONE_NEWNET), "setns")
            os.close(home)

    def traffic(self) -> Traffic:
        with self.entered(), open("/proc/thread-self/net/dev", encoding="ascii") as lines:
            for line in lines:
                name, _, counters = line.partition(":")
                if name.strip() == "lo":
                    fields = counters.split()
                    return Traffic(time.perf_counter(), int(fields[8]), int(fields[9]))
        raise RuntimeError("a namespace without loopback")

    def tunnel(self, to: "Network") -> int:
        """Makes an interface to the other network. Returns the end that a program reads and writes."""
        with self.entered():
            end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            name, source = f"{FAR}{to.number}", f"{self.prefix}.{SOURCE}"
            fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_WITHOUT_HEADER))
            ip(f"link set {name} mtu 1500 up\nroute add {to.prefix}.0.0/16 dev {name} src {source}\n")
        return end

    def connect_from(self, place: int, to: "Network") -> None:
        """Makes the address at `place` the source of streams over the link to `to`, as on a host with one address.
        From another address, an agent would look like a host behind NAT, whose join takes two more round trips."""
        with self.entered():
            ip(f"route replace {to.prefix}.0.0/16 dev {FAR}{to.number} src {self.address(place)}\n")

    def bytes_to_others(self) -> int:
        """The bytes that this network has sent over its links, with the IP headers."""
        with self.entered(), open("/proc/thread-self/net/dev", encoding="ascii") as lines:
            interfaces = [line.partition(":") for line in lines]
        return sum(int(counters.split()[8]) for name, _, counters in interfaces if name.strip().startswith(FAR))

    def drop(self, *matches: str) -> None:
        """Drops each packet that fits one of these matches of nftables, and no others. No sender gets an error."""
        rules = "".join(f"{match} drop; " for match in matches)
        chain = f"chain lost {{ type filter hook prerouting priority 0; {rules}}}"
        ruleset = f"flush ruleset\ntable ip bench {{\n{chain}\n}}"
        with self.entered():
            subprocess.run(["nft", "-f", "-"], input=ruleset, text=True, check=True)

    def close(self) -> None:
        ip(f"link del rpc{self.number}\n")
        os.close(self.handle)


class Link:
    """Carries IP packets between two networks, in a process of its own. Each packet is delayed by `delay_s`, and
    `loss_percent` of 100 packets are lost. `rate_kbit` limits the bandwidth in each direction, unless it is 0.
    `pattern` is that of `varying_delay_s`, with the uplink from `other` to `one`.
    This works like netem, but needs no kernel module."""

    def __init__(
        self,
        one: Network,
        other: Network,
        delay_s: float = 0.0,
        loss_percent: float = 0.0,
        rate_kbit: int = 0,
        pattern: str = "steady",
    ):
        self.ends = [one.tunnel(other), other.tunnel(one)]
        words = [str(word) for word in (*self.ends, delay_s, loss_percent, rate_kbit, pattern)]
        command = [sys.executable, os.path.realpath(__file__), *words]
        self.process = subprocess.Popen(command, pass_fds=self.ends)

    def cut(self) -> None:
        """Stops the link. The interfaces stay up, so no agent gets an error."""
        self.process.send_signal(signal.SIGSTOP)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for end in self.ends:
            os.close(end)


def packets(end: int) -> Iterator[bytes]:
    """The packets that wait at this end, at most 64 at a time."""
    for _ in range(64):
        try:
            yield os.read(end, PACKET_MAX)
        except BlockingIOError:
            return


def varying_delay_s(pattern: str, age_s: float, is_uplink: bool) -> float | None:
    """The additional delay of a packet; None if it falls into a gap. Links of the same age behave alike."""
    if pattern == "mobile":
        gap_s = random.Random(age_s // 20).uniform(0, 3)
        if age_s % 20 >= 20 - gap_s:
            return None
        return random.Random(f"{is_uplink} {age_s // 2}").uniform(0, 0.35)
    if pattern == "upload" and is_uplink:
        return min(max(age_s % 130 - 40, 0), 2.5)
    return 0.0


def carry(one: int, other: int, delay_s: float, loss_percent: float, rate_kbit: int, pattern: str) -> None:
    """The process of a link. It ends with the benchmark, even if that is killed."""
    checked(LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0), "prctl")
    loss = random.Random(1)
    far_end = {one: other, other: one}
    byte_s = 8 / (1000 * rate_kbit) if rate_kbit else 0.0
    began = time.monotonic()
    busy_until = {one: 0.0, other: 0.0}
    # A sequence number keeps the order of packets that are due at the same time.
    sequence = itertools.count()
    waiting: list[tuple[float, int, int, bytes]] = []
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready, _, _ = select.select(list(far_end), [], [], timeout)
        now = time.monotonic()
        for end in ready:
            extra_s = varying_delay_s(pattern, now - began, end == other)
            for packet in packets(end):
                if extra_s is not None and loss.random() * 100 >= loss_percent and busy_until[end] < now + QUEUE_S:
                    busy_until[end] = max(busy_until[end], now) + len(packet) * byte_s
                    due = busy_until[end] + delay_s + extra_s
                    heapq.heappush(waiting, (due, next(sequence), far_end[end], packet))
        while waiting and waiting[0][0] <= time.monotonic():
            _, _, end, packet = heapq.heappop(waiting)
            # If the queue at the far end is full, the packet is lost, as in a router with a full buffer.
            with contextlib.suppress(BlockingIOError):
                os.write(end, packet)


def alone_with_its_network() -> None:
    """Moves this process into a namespace of its own, so that the benchmark changes nothing outside."""
    checked(LIBC.unshare(CLONE_NEWNET), "network namespaces need root, or `unshare -r` around this command")
    ip("link set lo up\n")


if __name__ == "__main__":
    carry(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5]), sys.argv[6])
