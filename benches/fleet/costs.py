"""Measures what each phase in the life of a cluster costs one agent: forming, the exchange of host keys, idling, and
restarts. The programs take turns, because a large cluster needs the whole machine."""
import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from . import figures
from .cluster import Agent, Cluster, cpu_s
from .network import Network
from .scale import private_mb

SEEDS = 10
OPTIONS = ["-tag=role=web", "-tag=dc=east", "-retry-interval=2s"]
# Gossip about the last phase has ended after this time.
SETTLE_S = 10.0
REST_S = 30.0
# Gossip about a restart continues after the last member is back.
AFTER_RESTART_S = 5.0
NUMBERS = iter(range(1, 250))

PHASES = {
    "form": "form the cluster",
    "keys": "finish the exchange of host keys",
    "rest": f"idle for {REST_S:g} s",
    "restart": "a tenth is killed and restarted",
}
UNITS = {"s": "duration, s", "cpu": "CPU time, ms", "sent": "sent, kB", "memory": "private memory, MB"}


@contextlib.contextmanager
def phase(name: str, cluster: Cluster, found: dict[str, float], tail_s: float = 0.0) -> Iterator[None]:
    """Adds the costs of a phase per agent, unless it fails. CPU time and traffic include the next `tail_s` seconds."""
    before = {agent.pid: cpu_s(agent.pid) for agent in cluster.agents}
    begin = cluster.networks[0].traffic()
    yield
    seconds = time.perf_counter() - begin.at
    time.sleep(tail_s)
    end, count = cluster.networks[0].traffic(), len(cluster.agents)
    used = sum(cpu_s(agent.pid) - before.get(agent.pid, 0.0) for agent in cluster.agents)
    costs = {"s": seconds, "cpu": 1000 * used / count, "sent": (end.bytes - begin.bytes) / 1000 / count}
    found.update({f"{name}_{unit}": value for unit, value in costs.items()})
    print(f"  {name}:", ", ".join(f"{unit} {figures.number(value)}" for unit, value in costs.items()), flush=True)


def wait_for_all_alive(cluster: Cluster, limit: float, begin: float) -> None:
    """Gives up by a signal, because on a saturated machine a single call can take longer than the limit."""

    def give_up(*_: object) -> None:
        raise RuntimeError(f"the agents do not list all members as alive after {limit:g} s")

    signal.signal(signal.SIGALRM, give_up)
    signal.setitimer(signal.ITIMER_REAL, max(0.001, begin + limit - time.perf_counter()))
    try:
        for agent in cluster.agents:
            while not lists_all(agent, len(cluster.agents)):
                time.sleep(0.2)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def lists_all(agent: Agent, count: int) -> bool:
    try:
        return agent.alive() >= count
    except TimeoutError:
        return False


def outrank_agents() -> None:
    """Keeps a thousand busy agents from starving this process. They do not inherit its priority."""
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, 0, -20)


def measure(cluster: Cluster, count: int, limit: float, found: dict[str, float]) -> None:
    with phase("form", cluster, found):
        begin = time.perf_counter()
        cluster.start()
        for index in range(1, count):
            if time.perf_counter() - begin > limit:
                raise RuntimeError(f"only {index} agents have started after {limit:g} s")
            cluster.start(None, f"-retry-join={cluster.agents[index % min(index, SEEDS)].bind}")
        wait_for_all_alive(cluster, limit, begin)
    if cluster.agents[0].host_keys() is not None:
        with phase("keys", cluster, found):
            cluster.wait_for_host_keys()
    time.sleep(SETTLE_S)
    with phase("rest", cluster, found):
        time.sleep(REST_S)
    found["rest_memory"] = private_mb(cluster.agents)
    with phase("restart", cluster, found, AFTER_RESTART_S):
        begin = time.perf_counter()
        for agent in cluster.agents[count - max(1, count // 10) :]:
            agent.restart()
        wait_for_all_alive(cluster, limit, begin)


def table(results: dict[str, dict[str, float]]) -> str:
    lines = ["| per agent | " + " | ".join(results) + " |", "|---|" + "---:|" * len(results)]
    for name, title in PHASES.items():
        for unit, text in UNITS.items():
            cells = [found.get(f"{name}_{unit}") for found in results.values()]
            if any(cell is not None for cell in cells):
                lines.append(f"| {title}: {text} | " + " | ".join(figures.number(cell) for cell in cells) + " |")
    return "\n".join(lines)


def run(binaries: dict[str, str], count: int, limit: float, directory: Path) -> None:
    outrank_agents()
    about = figures.machine(binaries) | figures.storage(Agent.state)
    samples = figures.Samples()
    results: dict[str, dict[str, float]] = {name: {} for name in binaries}
    for name, binary in binaries.items():
        print(f"{count} agents of {name}", flush=True)
        # A namespace disappears some time after its last use, so each cluster needs a new number.
        network = Network(next(NUMBERS))
        cluster = Cluster([network], [binary], OPTIONS)
        try:
            measure(cluster, count, limit, results[name])
        except (OSError, RuntimeError) as error:
            samples.note(f"{name}: {error}")
        finally:
            cluster.stop()
            network.close()
        for key, value in results[name].items():
            samples.add(name, key, value)
    text = table(results)
    print(text, flush=True)
    figures.write(directory, f"costs-{count}", about, samples, text)
