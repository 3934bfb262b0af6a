"""The `wan` scenario of benches/trouble: all hosts send, in three regions, while one host at a time has a long outage."""
import collections
import dataclasses
import json
import random
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .figures import OURS
from .hosts import AGREEMENT_S, Fleet, Program, Trouble, new_key, say, wait_until

SECONDS = 600.0
KINDS = ["power", "cable", "restart"]
REGIONS = ["region0", "region1", "region2"]
ONE_WAY_S = 0.06
LOSS_PERCENT = 2
# The time between two events of a host.
EVERY_S = (2.0, 20.0)
# About half of the events have default flags. Those of one host are further apart than the coalescing period, and have
# their own name, so all must be handled.
COALESCED_CHANCE = 0.55
COALESCED_SPACING_S = 5.0
LASTS_S = (5.0, 80.0)
# The time from the end of one trouble to the beginning of the next.
PAUSE_S = (20.0, 40.0)
# A key rotation begins this long before every third trouble.
ROTATION_S = 10.0
# Missed events get two push/pull intervals after the end of the run.
SETTLE_S = 130.0
# The highest number of findings of each kind that are listed.
LISTED = 8
JOBS = ["backup", "migrate", "report"]
HANDLER = """#!/bin/sh
read -r event
echo "${{event:--}} $(date +%s.%N)" >>{heard}
"""
JOB = """#!/bin/sh
# fyrd-on: user
# fyrd-once: yes
read -r event
echo "${{event:--}} {job}" >>{jobs}
"""
ROWS = {
    "troubles": "outages and restarts",
    "rotations": "completed key rotations",
    "due": "events that the hosts had to handle",
    "missing": "of them missing",
    "double": "of them handled twice",
    "reordered": "of them handled after a later one of their sender",
    "empty": "handler runs without their payload",
    "jobs": "`once` jobs",
    "jobs_lost": "of them run nowhere",
    "jobs_lost_at_restart": "and run nowhere, but sent within a second of a clean restart",
    "jobs_repeated": "of them run more than once",
    "unconverged": f"runs that did not converge within {AGREEMENT_S:g} s",
}


@dataclasses.dataclass(frozen=True)
class Event:
    sender: int
    # Like all times that are compared with those of handlers, this is a Unix time.
    sent: float
    is_coalesced: bool


@dataclasses.dataclass(frozen=True)
class Outage:
    host: int
    began: float
    ended: float
    kind: str


def troubles(seed: int, hosts: int, seconds: float, kinds: list[str]) -> list[Trouble]:
    """Plans the troubles, which are the same for each program."""
    chance = random.Random(seed)
    plan = []
    at = chance.uniform(*PAUSE_S)
    while kinds and at < seconds:
        kind = chance.choice(kinds)
        lasts = min(chance.uniform(*LASTS_S), seconds - at) if kind in ("power", "cable") else 0.0
        plan.append(Trouble(at, chance.randint(1, hosts), kind, lasts))
        at += lasts + chance.uniform(*PAUSE_S)
    return plan


def region_of(host: int) -> str:
    return REGIONS[(host - 1) % len(REGIONS)]


class Scenario(Fleet):
    has_jobs = True

    def __init__(self, program: Program, count: int, seed: int):
        super().__init__(program, count)
        self.seed = seed
        self.jobs = self.state / "jobs"
        self.link: subprocess.Popen[bytes] | None = None
        # The accepted events by their payloads.
        self.events: dict[str, Event] = {}
        self.outages: list[Outage] = []

    def up(self) -> None:
        super().up()
        self.write("usr/local/bin/heard", HANDLER.format(heard=f"/{self.heard}"), 0o755)
        settings = {"profile": "wan"}
        if self.name == OURS and self.has_jobs:
            settings["handler_dir"] = "/usr/local/lib/jobs"
            for job in JOBS:
                self.write(f"usr/local/lib/jobs/{job}", JOB.format(job=job, jobs=f"/{self.jobs}"), 0o755)
        self.write(f"etc/{self.name}/wan.json", json.dumps(settings))
        for host in range(1, self.count + 1):
            self.hosts("plug", host, region_of(host))
        inside = ["ip", "netns", "exec", (self.directory / "net").read_text().strip()]
        link = [sys.executable, str(Path(__file__).with_name("regions.py")), str(ONE_WAY_S), str(LOSS_PERCENT)]
        self.link = subprocess.Popen([*inside, *link, *REGIONS[: self.count]], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if not (self.link.stdout and self.link.stdout.readline()):
            raise RuntimeError("the link between the regions did not start; it needs /dev/net/tun")

    def down(self) -> None:
        if self.link:
            self.link.communicate()
        super().down()

    def run(self, plan: list[Trouble], begin: float, seconds: float) -> dict[str, float]:
        with ThreadPoolExecutor(self.count + 1) as pool:
            senders = [pool.submit(self.send, host, begin, seconds) for host in range(1, self.count + 1)]
            rotations = pool.submit(self.rotate, [begin + trouble.at - ROTATION_S for trouble in plan[1::3]])
            for trouble in plan:
                self.trouble(begin, trouble)
            agreed = self.agree(time.monotonic())
            for sender in senders:
                sender.result()
        findings = self.settle()
        return {
            "rotations": rotations.result(),
            "due": len(self.events) * self.count,
            **({"jobs": len(self.events) * len(JOBS)} if self.name == OURS else {}),
            **{kind: len(cases) for kind, cases in findings.items()},
            **self.delays(),
            **({"unconverged": 1} if agreed is None else {"unconverged": 0, "agreed": agreed}),
        }

    def settle(self) -> dict[str, list[str]]:
        """Waits for missing events and jobs, then lists and returns the findings."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            time.sleep(10)
            findings = {**self.judge_events(), **self.judge_jobs()}
            if not (findings["missing"] or findings.get("jobs_lost")) or time.monotonic() > deadline:
                break
        for kind, cases in findings.items():
            for case in cases[:LISTED]:
                self.say(f"{kind}: {case}")
        return findings

    def say(self, text: str) -> None:
        say(f"  {self.program.label}, seed {self.seed}: {text}")

    def trouble(self, begin: float, trouble: Trouble) -> None:
        wait_until(begin + trouble.at)
        began = time.time()
        if trouble.kind == "cable":
            # The interface stays up, as it does when a link fails further away.
            self.hosts("plug", trouble.host, "nowhere")
            wait_until(begin + trouble.at + trouble.lasts)
            self.hosts("plug", trouble.host, region_of(trouble.host))
        else:
            super().trouble(begin, trouble)
        self.outages.append(Outage(trouble.host, began, time.time(), trouble.kind))
        if self.name == OURS:
            self.say(f"{trouble.kind} of host {trouble.host} from {began:.1f} to {time.time():.1f}")

    def send(self, host: int, begin: float, seconds: float) -> None:
        chance = random.Random(f"{self.seed} {host}")
        at = 0.0
        coalesced_at = -COALESCED_SPACING_S
        while (at := at + chance.uniform(*EVERY_S)) < seconds:
            wait_until(begin + at)
            payload = f"h{host}-{at:.0f}"
            flags = "-coalesce=false"
            if chance.random() < COALESCED_CHANCE and at - coalesced_at >= COALESCED_SPACING_S:
                flags = ""
                coalesced_at = at
            script = f"now=$(date +%s.%N); {self.name} event {flags} tick-{host} {payload} >&2 && echo $now"
            if sent := self.on(host, "sh", "-c", script, check=False):
                self.events[payload] = Event(host, float(sent), is_coalesced=not flags)

    def rotate(self, moments: list[float]) -> int:
        """Rotates the key as a careful operator does: a step waits until all hosts are up, and is repeated if it fails."""
        rotations = 0
        steps: list[str] = []
        for moment in moments:
            wait_until(moment)
            if not steps:
                old, self.key = self.key, new_key()
                steps = [f"-install={self.key}", f"-use={self.key}", f"-remove={old}"]
            while steps and time.monotonic() < moment + ROTATION_S:
                script = f"{self.name} keys {steps[0]} >&2 && echo done"
                if self.alive(1) == self.count and self.on(1, "sh", "-c", script, check=False):
                    steps.pop(0)
                else:
                    time.sleep(1)
            rotations += not steps
        return rotations

    def judge_events(self) -> dict[str, list[str]]:
        findings: dict[str, list[str]] = {"missing": [], "double": [], "reordered": [], "empty": []}
        for host in range(1, self.count + 1):
            # A counter keeps the order of the first runs.
            runs = collections.Counter(payload for payload, _ in self.read_lines(host, self.heard))
            findings["empty"] += [f"host {host}"] * runs["-"]
            newest: dict[int, float] = {}
            for payload in runs:
                if event := self.events.get(payload):
                    newest[event.sender] = max(newest.get(event.sender, 0.0), event.sent)
                    if event.sent < newest[event.sender]:
                        findings["reordered"].append(f"{self.describe(payload)}, on host {host}")
            for payload in self.events:
                if runs[payload] != 1:
                    findings["double" if runs[payload] else "missing"].append(f"{self.describe(payload)}, on host {host}")
        return findings

    def judge_jobs(self) -> dict[str, list[str]]:
        if self.name != OURS or not self.has_jobs:
            return {}
        runners = collections.defaultdict(list)
        for host in range(1, self.count + 1):
            for payload, job in self.read_lines(host, self.jobs):
                runners[payload, job].append(host)
        findings: dict[str, list[str]] = {"jobs_lost": [], "jobs_lost_at_restart": [], "jobs_repeated": []}
        restarts = [outage for outage in self.outages if outage.kind == "restart"]
        for payload, event in self.events.items():
            # Hosts may disagree about the owner then (docs/events.md#lost-events-and-jobs).
            is_at_restart = any(restart.began - 1 < event.sent < restart.ended + 1 for restart in restarts)
            lost = "jobs_lost_at_restart" if is_at_restart else "jobs_lost"
            for job in JOBS:
                hosts = runners[payload, job]
                if len(hosts) != 1:
                    findings["jobs_repeated" if hosts else lost].append(f"{job} of {self.describe(payload)}, on {hosts}")
        return findings

    def describe(self, payload: str) -> str:
        return f"{payload}, sent at {self.events[payload].sent:.1f}"

    def delays(self) -> dict[str, float]:
        """The time to a handler on another host: from the command, or from the end of either host's outage."""
        usual, coalesced, after_outage = [], [], []
        for host in range(1, self.count + 1):
            first_runs = {payload: float(at) for payload, at in reversed(self.read_lines(host, self.heard))}
            for payload, at in first_runs.items():
                event = self.events.get(payload)
                if not event or event.sender == host:
                    continue
                outages = (outage for outage in self.outages if outage.host in (host, event.sender))
                ends = [outage.ended for outage in outages if outage.began < at and outage.ended > event.sent]
                if ends:
                    after_outage.append(max(0.0, at - max(ends)))
                elif event.is_coalesced:
                    coalesced.append(at - event.sent)
                else:
                    usual.append(at - event.sent)
        delays = {}
        for key, times in (("delay", usual), ("coalesced_delay", coalesced), ("catch_up", after_outage)):
            if times:
                delays[key] = statistics.median(times)
                delays[f"{key}_max"] = max(times)
        return delays
