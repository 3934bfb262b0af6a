"""The `lan` scenario of benches/trouble: one busy sender, and short, overlapping faults on all other hosts.

A power cut can end a handler before it has recorded its start. That run counts as interrupted if the agent warns about it
after the boot, and otherwise as missing. Serf has no such warning, which can add one missing event per power cut.
"""
import collections
import functools
import random
import re
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from .hosts import AGREEMENT_S, Fleet, Program, Trouble, say, wait_until

SECONDS = 90.0
KINDS = ["power", "cable", "kill", "restart"]
EVERY_S = 0.3
# The time between the beginnings of two troubles.
PAUSE_S = (2.0, 6.0)
# The time for which a host has no power or no cable.
LASTS_S = (1.0, 15.0)
# The time without new trouble for a host that had trouble. It boots in this time, and meets the others.
RECOVERY_S = 8.0
# The time that the handler takes. It is busy two thirds of the time, so a backlog lasts until well after a trouble.
HANDLER_S = 0.2
# The highest number of missing events that are listed.
TOLD = 5
# The last chance for a missed event is a push/pull, which comes every 30 s.
QUIET_S = 45.0
# Stands for the event number of a handler whose agent was killed before it had written the payload.
NO_PAYLOAD = -1
# Each line is one write, so a power cut leaves the whole line or nothing.
HANDLER = """#!/bin/sh
read -r number
[ -n "$number" ] || number={no_payload}
echo "begun $number $SERF_USER_LTIME" >>{heard}
sleep {seconds}
echo "done $number $SERF_USER_LTIME" >>{heard}
"""
# Fyrd's warning about an interrupted run.
INTERRUPTED = re.compile(r"\(Lamport time (\d+)\) when the agent stopped\. It may not have finished")
ROWS = {
    "troubles": "troubles",
    "killed": "of them power cuts and killed agents",
    "due": "events that the hosts had to handle",
    "missing": "of them missing",
    "double": "of them handled twice",
    "late": "of them handled after a later one",
    "interrupted": "interrupted by a power cut or a shutdown, so not due",
    "empty": "handler runs without their payload",
    "unconverged": f"runs that did not converge within {AGREEMENT_S:g} s",
}


def troubles(seed: int, hosts: int, seconds: float, kinds: list[str]) -> list[Trouble]:
    """Plans the troubles, which are the same for each program. Host 1 sends the events and has no trouble."""
    chance = random.Random(seed)
    free = {host: 0.0 for host in range(2, hosts + 1)}
    plan: list[Trouble] = []
    at = chance.uniform(*PAUSE_S)
    while at < seconds:
        kind, lasts = chance.choice(kinds), chance.uniform(*LASTS_S)
        ready = [host for host, since in free.items() if since <= at]
        if ready:
            host = chance.choice(ready)
            lasts = min(lasts, seconds - at) if kind in ("power", "cable") else 0.0
            plan.append(Trouble(at, host, kind, lasts))
            free[host] = at + lasts + RECOVERY_S
        at += chance.uniform(*PAUSE_S)
    return plan


class Scenario(Fleet):
    def __init__(self, program: Program, count: int, _seed: int):
        super().__init__(program, count)
        self.taken: list[int] = []

    def up(self) -> None:
        super().up()
        handler = HANDLER.format(heard=f"/{self.heard}", seconds=HANDLER_S, no_payload=NO_PAYLOAD)
        self.write("usr/local/bin/heard", handler, 0o755)

    def send(self, begin: float, seconds: float) -> None:
        """Sends an event each EVERY_S seconds, and keeps the numbers of those that the agent took."""
        for number in range(round(seconds / EVERY_S)):
            wait_until(begin + number * EVERY_S)
            # The command prints a line if it has succeeded.
            if self.on(1, self.name, "event", "-coalesce=false", "tick", number, check=False):
                self.taken.append(number)

    def lines(self, host: int) -> list[tuple[str, int]]:
        return [(word, int(number)) for word, number, _ in self.read_lines(host, self.heard)]

    def interrupted_at_start(self, host: int, plan: list[Trouble]) -> set[int]:
        """The events whose handler lost power before it had written its first line. Only the agent's warning tells them
        from lost events, and each power cut explains at most one."""
        power_cuts = sum(trouble.host == host and trouble.kind == "power" for trouble in plan)
        if not power_cuts:
            return set()

        log = self.on(host, "journalctl", "--output=cat", "--unit", self.name, check=False)
        times = set(INTERRUPTED.findall(log))
        # Host 1 has no trouble, so it knows the Lamport time of every event.
        reported = {int(number) for _, number, ltime in self.read_lines(1, self.heard) if ltime in times}
        unseen = reported - {number for _, number in self.lines(host)}
        return set(sorted(unseen)[:power_cuts])

    def count_events(self, taken: list[int], plan: list[Trouble]) -> collections.Counter[str]:
        """What each host had to handle, and what it did."""
        total: collections.Counter[str] = collections.Counter()
        for host in range(1, self.count + 1):
            total.update(judge(taken, self.lines(host), self.interrupted_at_start(host, plan)))
        return total

    def explain(self, taken: list[int], plan: list[Trouble]) -> None:
        """Names missing events, with the trouble that their host had next to them."""
        told = 0
        for host in range(1, self.count + 1):
            seen = {number for _, number in self.lines(host)} | self.interrupted_at_start(host, plan)
            for number in taken:
                if number not in seen and (told := told + 1) <= TOLD:
                    sent = number * EVERY_S
                    own = [trouble for trouble in plan if trouble.host == host]
                    near = min(own, key=lambda trouble: abs(trouble.at - sent), default=None)
                    what = f"; {near.kind} at {near.at:.2f} s" if near else ""
                    say(f"  {self.program.label}: host {host} misses event {number}, sent at {sent:.2f} s{what}")
        if told > TOLD:
            say(f"  {self.program.label}: and {told - TOLD} more")

    def run(self, plan: list[Trouble], begin: float, seconds: float) -> dict[str, float]:
        """One run. All times are in seconds."""
        with ThreadPoolExecutor(len(plan) + 2) as pool:
            sent = pool.submit(self.send, begin, seconds)
            over = max((trouble.at + trouble.lasts for trouble in plan), default=0.0)
            agreed = pool.submit(self.agree, begin + over)
            list(pool.map(functools.partial(self.trouble, begin), plan))
            sent.result()
        taken = self.taken
        counts = self.count_events(taken, plan)
        changed = time.monotonic()
        while counts["missing"] and time.monotonic() < changed + QUIET_S:
            time.sleep(1)
            now = self.count_events(taken, plan)
            if now != counts:
                counts, changed = now, time.monotonic()
        self.explain(taken, plan)
        agreed_after = agreed.result()
        if agreed_after is None:
            return {**counts, "unconverged": 1}
        return {**counts, "unconverged": 0, "agreed": agreed_after}


def judge(taken: Iterable[int], lines: list[tuple[str, int]], interrupted_at_start: set[int]) -> dict[str, int]:
    """Holds what one host handled against what it had to handle: each event that was taken, once. An event whose handler
    a power cut or a shutdown ended in the middle is not due, and is not repeated."""
    begun = collections.Counter(number for word, number in lines if word == "begun")
    done = collections.Counter(number for word, number in lines if word == "done")
    order = list(dict.fromkeys(number for word, number in lines if word == "done" and number != NO_PAYLOAD))
    latest, late = -1, 0
    for number in order:
        late += number < latest
        latest = max(latest, number)
    interrupted = {number for number in taken if begun[number] and not done[number]} | interrupted_at_start
    due = [number for number in taken if number not in interrupted]
    return {
        "due": len(due),
        "missing": sum(not done[number] for number in due),
        "double": sum(done[number] > 1 for number in due),
        "late": late,
        "empty": begun[NO_PAYLOAD],
        "interrupted": len(interrupted),
    }
