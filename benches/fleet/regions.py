"""Connects bridges through a lossy, slow link, in a process of its own. Unlike netem, it needs no kernel module.

    regions.py DELAY_S LOSS_PERCENT BRIDGE...

It prints a line when it is ready, and exits when its standard input is closed.
"""
import collections
import fcntl
import os
import random
import select
import struct
import subprocess
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TAP_WITHOUT_HEADER = 0x1002
FRAME_MAX = 2048
ETHERTYPE = slice(12, 14)
ARP = b"\x08\x06"


def attach(bridge: str) -> int:
    tap, name = os.open("/dev/net/tun", os.O_RDWR), f"to-{bridge}"
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_WITHOUT_HEADER))
    subprocess.run(["ip", "link", "set", name, "master", bridge, "up"], check=True)
    return tap


def carry(taps: list[int], delay_s: float, loss_percent: float) -> None:
    def forward(source: int, frame: bytes) -> None:
        for tap in taps:
            if tap != source:
                os.write(tap, frame)

    waiting: collections.deque[tuple[float, int, bytes]] = collections.deque()
    stdin = sys.stdin.fileno()
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready, _, _ = select.select([stdin, *taps], [], [], timeout)
        if stdin in ready:
            return
        for source in ready:
            frame = os.read(source, FRAME_MAX)
            # On a real WAN, the local router answers ARP.
            if frame[ETHERTYPE] == ARP:
                forward(source, frame)
            elif random.random() * 100 >= loss_percent:
                waiting.append((time.monotonic() + delay_s, source, frame))
        while waiting and waiting[0][0] <= time.monotonic():
            _, source, frame = waiting.popleft()
            forward(source, frame)


if __name__ == "__main__":
    attached = [attach(bridge) for bridge in sys.argv[3:]]
    print("ready", flush=True)
    carry(attached, float(sys.argv[1]), float(sys.argv[2]))
