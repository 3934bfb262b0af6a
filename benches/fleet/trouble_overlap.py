"""The `overlap` scenario of benches/trouble: the WAN of `wan`, where each host's link and agent fail independently."""
import collections
import itertools
import json
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from . import trouble_wan
from .figures import OURS
from .hosts import AGREEMENT_S, Program, Trouble, new_key, wait_until
from .trouble_wan import COALESCED_SPACING_S, Event, region_of

SECONDS = 420.0
KINDS = ["power", "cable", "kill", "restart"]
LINK_UP_S = (10.0, 120.0)
LINK_DOWN_S = (5.0, 80.0)
AGENT_UP_S = (5.0, 120.0)
AGENT_DOWN_S = (0.0, 20.0)
# The time between two events of a host. It exceeds the coalescing period, so all must be handled.
EVERY_S = (COALESCED_SPACING_S, 15.0)
# The time before each step of a key rotation.
KEY_PAUSE_S = 10.0
# An event waits at most this long for the join (docs/events.md#events-at-boot).
JOIN_WAIT_S = 60.0
START_S = 30.0
ROWS = {
    "troubles": "outages and restarts",
    "starts_offline": "starts during an outage of the same host",
    "rotations": "completed key rotations",
    "due": "events that the hosts had to handle",
    "killed_waiting": "of them lost, because the sender was killed while they waited for its join",
    "missing": "of them missing otherwise",
    "double": "of them handled twice",
    "reordered": "of them handled after a later one of their sender",
    "empty": "handler runs without their payload",
    "unconverged": f"runs without one member list after {AGREEMENT_S:g} s",
    "keys_differ": "runs that did not end with one key",
}


def troubles(seed: int, hosts: int, seconds: float, kinds: list[str]) -> list[Trouble]:
    """Plans two independent series of faults for each host, which are the same for each program."""
    chance = random.Random(f"{seed} of {hosts}")
    link = ([kind for kind in kinds if kind == "cable"], LINK_UP_S, LINK_DOWN_S)
    agent = ([kind for kind in kinds if kind != "cable"], AGENT_UP_S, AGENT_DOWN_S)
    plan = []
    for host, (choices, up_s, down_s) in itertools.product(range(1, hosts + 1), [link, agent]):
        at = chance.uniform(*up_s)
        while choices and at < seconds:
            lasts = min(chance.uniform(*down_s), seconds - at)
            plan.append(Trouble(at, host, chance.choice(choices), lasts))
            at += lasts + chance.uniform(*up_s)
    return plan


class Scenario(trouble_wan.Scenario):
    # Overlapping faults can lose `once` jobs (docs/events.md#lost-events-and-jobs).
    has_jobs = False

    def __init__(self, program: Program, count: int, seed: int):
        super().__init__(program, count, seed)
        self.numbers = range(1, count + 1)
        # For each host, the number of faults that currently disconnect it.
        self.disconnections: collections.Counter[int] = collections.Counter()
        self.plugging = threading.Lock()
        self.starts_offline: list[int] = []
        # For each host, the events that its running agent has accepted before its join.
        self.early: dict[int, list[str]] = {host: [] for host in self.numbers}
        self.early_at_kill: set[str] = set()

    def join_settings(self, host: int) -> dict[str, object]:
        if self.name == OURS:
            return super().join_settings(host)
        # Serf stops retrying once it has joined itself, and would stay alone after a start during an outage.
        return {"retry_join": [address for seed, address in self.seeds().items() if seed != host], "retry_interval": "5s"}

    def run(self, plan: list[Trouble], begin: float, seconds: float) -> dict[str, float]:
        with ThreadPoolExecutor(2 * self.count + 1) as pool:
            rotations = pool.submit(self.rotate_until, begin + seconds)
            tasks = []
            for host in self.numbers:
                outages = [fault for fault in plan if fault.host == host and fault.kind == "cable"]
                stops = [fault for fault in plan if fault.host == host and fault.kind != "cable"]
                tasks.append(pool.submit(self.drive_link, outages, begin))
                tasks.append(pool.submit(self.drive_agent, host, stops, begin, seconds))
            for task in tasks:
                task.result()
            agreed = self.agree(time.monotonic())

        findings = self.settle()
        return {
            "starts_offline": len(self.starts_offline),
            "rotations": rotations.result(),
            "due": len(self.events) * self.count,
            **{kind: len(cases) for kind, cases in findings.items()},
            "keys_differ": int(any(self.keyring(host) != [self.key] for host in self.numbers)),
            **({"unconverged": 1} if agreed is None else {"unconverged": 0, "agreed": agreed}),
        }

    def drive_link(self, outages: list[Trouble], begin: float) -> None:
        for outage in outages:
            wait_until(begin + outage.at)
            self.count_disconnection(outage.host, 1)
            wait_until(begin + outage.at + outage.lasts)
            self.count_disconnection(outage.host, -1)

    def count_disconnection(self, host: int, change: int) -> None:
        with self.plugging:
            self.disconnections[host] += change
            bridge = "nowhere" if self.disconnections[host] else region_of(host)
            self.hosts("plug", host, bridge)
        self.record(host, f"link to {bridge}")

    def drive_agent(self, host: int, stops: list[Trouble], begin: float, seconds: float) -> None:
        """Sends events between the stops. One thread does both, so each event belongs to a known run of the agent."""
        chance = random.Random(f"{self.seed} {host}")
        earliest = begin
        at = chance.uniform(*EVERY_S)
        for stop in [*stops, None]:
            end = stop.at if stop else seconds
            while at < end and earliest < begin + end:
                wait_until(max(begin + at, earliest))
                self.send_event(host, f"h{host}-{at:.2f}")
                earliest = time.monotonic() + COALESCED_SPACING_S
                at += chance.uniform(*EVERY_S)

            wait_until(begin + end)
            if stop:
                at = stop.at + stop.lasts
                self.stop_agent(stop)
                wait_until(begin + at)
                self.start_agent(stop)

    def stop_agent(self, stop: Trouble) -> None:
        host = stop.host
        if stop.kind == "power":
            self.count_disconnection(host, 1)

        self.record(host, f"stop: {stop.kind}")
        if stop.kind != "restart":
            oldest = time.time() - JOIN_WAIT_S
            self.early_at_kill.update([payload for payload in self.early[host] if self.events[payload].sent > oldest])
            self.on(host, "systemctl", "kill", "--kill-whom=main", "--signal=KILL", self.name)
        # After a kill, this keeps systemd from restarting the agent.
        self.on(host, "systemctl", "stop", self.name)
        self.early[host].clear()

    def start_agent(self, stop: Trouble) -> None:
        host = stop.host
        if stop.kind == "power":
            self.count_disconnection(host, -1)
        if self.disconnections[host]:
            self.starts_offline.append(host)

        self.record(host, "start")
        self.on(host, "systemctl", "start", self.name)
        # Serf cannot tell systemd that it is ready.
        deadline = time.monotonic() + START_S
        while self.name != OURS and not self.alive(host) and time.monotonic() < deadline:
            time.sleep(0.1)

    def send_event(self, host: int, payload: str) -> None:
        sent = time.time()
        output = self.on(host, "sh", "-c", f"{self.name} event deploy-{host} {payload} 2>&1", check=False)
        self.record(host, f"event {payload}: {' '.join(output.split())}")
        if "dispatched" not in output:
            self.say(f"host {host} refused an event: {output.strip()}")
            return

        self.events[payload] = Event(host, sent, is_coalesced=True)
        if "waits for the agent to join" in output:
            self.early[host].append(payload)

    def rotate_until(self, end: float) -> int:
        rotations = 0
        while time.monotonic() < end and self.rotate_once(end + AGREEMENT_S):
            rotations += 1
        return rotations

    def rotate_once(self, deadline: float) -> bool:
        old = self.key
        self.key = new_key()
        return (
            self.change_keys("install", self.key, lambda keys: self.key in keys, deadline)
            and self.change_keys("use", self.key, lambda keys: keys[0] == self.key, deadline)
            and self.change_keys("remove", old, lambda keys: old not in keys, deadline)
        )

    def change_keys(self, step: str, key: str, is_done: Callable[[list[str]], bool], deadline: float) -> bool:
        """Runs a step on each host whose keyring file lacks it, even an isolated one, as configuration management does."""
        time.sleep(KEY_PAUSE_S)
        for host in self.numbers:
            while not ((keys := self.keyring(host)) and is_done(keys)):
                if time.monotonic() > deadline:
                    self.say(f"keys -{step} did not succeed on host {host}")
                    return False
                self.record(host, f"keys -{step}")
                self.on(host, self.name, "keys", f"-{step}={key}", check=False)
                time.sleep(2)
        return True

    def keyring(self, host: int) -> list[str]:
        try:
            return list(json.loads((self.root(host) / self.state / "keyring").read_text()))
        except ValueError:
            # Serf rewrites the file in place.
            return []

    def judge_events(self) -> dict[str, list[str]]:
        """Separates the events that died in the queue for the join. One that any host has handled had left that queue."""
        findings = super().judge_events()
        handled = {payload for host in self.numbers for payload, _ in self.read_lines(host, self.heard)}
        killed = tuple(self.describe(payload) for payload in self.early_at_kill - handled)
        findings["killed_waiting"] = [case for case in findings["missing"] if case.startswith(killed)]
        findings["missing"] = [case for case in findings["missing"] if not case.startswith(killed)]
        return findings
