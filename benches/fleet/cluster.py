"""Clusters of real agents, and what can be read about a process from outside."""
import base64
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from .figures import THEIRS
from .network import Network
from .rpc import COLLECTOR, TOKEN, Caller, Listener, packed

RPC_PORT = 10_000
KEY = base64.b64encode(bytes(range(32))).decode()
# Events are read once no data has arrived for this time.
QUIET_S = 0.15
STREAM = {"Type": "member-failed,member-leave,user"}
SYNCS = "fsync,fdatasync,syncfs,sync_file_range"
Key = tuple[str, str]


def cpu_s(pid: int) -> float:
    """The processor time of a process with all its threads, to the nanosecond, from the kernel's clock for it."""
    return time.clock_gettime((~pid << 3) | 2)


def memory_mb(pid: int, key: str) -> float:
    """A figure of the process's memory, in MB of 1,000,000 bytes."""
    with open(f"/proc/{pid}/smaps_rollup", encoding="ascii") as lines:
        for line in lines:
            if line.startswith(key + ":"):
                return int(line.split()[1]) * 1024 / 1e6
    raise RuntimeError(f"/proc/{pid}/smaps_rollup has no {key}")


def plain_options(program: str) -> list[str]:
    """The options of a `plain` agent on `wan`. Serf needs a flag for the snapshot that Fyrd has by default."""
    return ["-profile=wan", *(["-snapshot=snapshot"] if program == THEIRS else [])]


def wait_until(done: Callable[[], bool], timeout: float, interval: float = 0.05) -> bool:
    end = time.perf_counter() + timeout
    while not done():
        if time.perf_counter() > end:
            return False
        time.sleep(interval)
    return True


class Agent:
    """A running agent, set up as in the packages: with a keyring file and a snapshot. With `plain`, it has only
    `-encrypt`, and Fyrd creates its default snapshot. The agent runs in a directory of its own, and its output goes to
    a file there. If the agent fails, the end of the file is shown.

    `gate` is the reading end of a pipe: the agent starts when the other end is closed. `sync_delay_ms` is added to each
    of its syncs, which needs strace."""

    # The default parent of the agents' directories. Unlike /tmp, it is on a disk, so syncs take time as in production.
    state = Path("/var/tmp")

    def __init__(
        self,
        binary: str,
        name: str,
        network: Network,
        place: int,
        options: Iterable[str],
        gate: int | None = None,
        state: Path | None = None,
        plain: bool = False,
        sync_delay_ms: int = 0,
    ):
        self.name, self.network = name, network
        self.bind = f"{network.address(place)}:7946"
        self.rpc = (network.rpc_address, RPC_PORT + place)
        self.folder = tempfile.TemporaryDirectory(dir=state or Agent.state)
        config = Path(self.folder.name, "rpc.json")
        config.touch(0o600)
        config.write_text(json.dumps({"rpc_auth": TOKEN}), encoding="ascii")
        self.log = open(f"{self.folder.name}/log", "w+b")  # noqa: SIM115 - end() closes it
        self.listener: Listener | None = None
        # The times when each event came to the listener. More than one time means a doubled delivery.
        self.seen: dict[Key, list[float]] = {}
        rpc = f"{self.rpc[0]}:{self.rpc[1]}"
        words = [binary, "agent", f"-node={name}", f"-bind={self.bind}", f"-rpc-addr={rpc}", "-log-level=err"]
        words.append(f"-config-file={config}")
        words += [f"-encrypt={KEY}"] if plain else self.packaged_options()
        self.words = [*self.sync_delayer(sync_delay_ms), *words, "-rejoin", *options]
        self.launch(gate)

    def packaged_options(self) -> list[str]:
        keyring = f"{self.folder.name}/keyring"
        with open(os.open(keyring, os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as file:
            json.dump([KEY], file)
        return [f"-keyring-file={keyring}", f"-snapshot={self.folder.name}/snapshot"]

    @staticmethod
    def sync_delayer(delay_ms: int) -> list[str]:
        if not delay_ms:
            return []
        # With -D, the agent is the child of this process. With the seccomp filter, other calls keep their speed.
        tracer = ["strace", "-D", "--follow-forks", "--seccomp-bpf", "--output=/dev/null", f"--trace={SYNCS}"]
        return [*tracer, f"--inject={SYNCS}:delay_exit={delay_ms}ms"]

    def launch(self, gate: int | None = None) -> None:
        words = self.words if gate is None else ["sh", "-c", 'read _; exec "$@"', "sh", *self.words]
        stdin = subprocess.DEVNULL if gate is None else gate
        folder = self.folder.name
        environment = {**os.environ, "STATE_DIRECTORY": folder}
        with self.network.entered():
            self.launched = time.perf_counter()
            self.process = subprocess.Popen(
                words, stdin=stdin, stdout=self.log, stderr=self.log, cwd=folder, env=environment
            )

    def restart(self) -> None:
        """Kills the agent, and starts it again from its snapshot."""
        self.process.kill()
        self.process.wait()
        self.launch()

    def host_keys(self) -> int | None:
        """The number of host keys that the agent has stored; `None` for Serf, which has no host keys."""
        if not os.path.exists(f"{self.folder.name}/keyring.host-key"):
            return None
        try:
            with open(f"{self.folder.name}/keyring.known-hosts", encoding="utf-8") as lines:
                # The line of a host begins with a date, other records with a keyword.
                return sum(line[0].isdigit() for line in lines)
        except FileNotFoundError:
            return 0

    @property
    def pid(self) -> int:
        return self.process.pid

    def caller(self, timeout: float = 60.0, interval: float = 0.02) -> Caller:
        """Connects to the agent as soon as it accepts connections."""
        end = time.perf_counter() + timeout
        while True:
            try:
                return Caller(self.rpc, TOKEN)
            except OSError as error:
                if self.process.poll() is not None or time.perf_counter() > end:
                    raise RuntimeError(f"{self.name} is not up: {error}; {self.last_words()}") from error
                time.sleep(interval)

    def last_words(self) -> str:
        self.log.seek(0)
        return self.log.read()[-400:].decode(errors="replace")

    def alive(self) -> int:
        """The number of members that the agent lists as alive."""
        caller = self.caller()
        try:
            serf = caller.call("stats")["serf"]
            return int(serf["members"]) - int(serf["failed"]) - int(serf["left"])
        finally:
            caller.close()

    def listen(self) -> None:
        self.listener = COLLECTOR.add(Listener(self.rpc, "stream", STREAM))

    def absorb(self) -> None:
        for at, record in self.listener.records() if self.listener else ():
            kind = record.get("Event", "")
            names = [record["Name"]] if kind == "user" else [member["Name"] for member in record.get("Members") or []]
            for name in names:
                self.seen.setdefault((kind, name), []).append(at)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def end(self) -> None:
        if self.listener:
            COLLECTOR.remove(self.listener)
            self.listener = None
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
            self.process.kill()
        self.process.wait()
        self.log.close()
        self.folder.cleanup()


class Cluster:
    """The agents of one cluster. `binaries` has the program of each agent."""

    def __init__(self, networks: list[Network], binaries: list[str], options: list[str]):
        self.networks, self.binaries, self.options = networks, binaries, options
        self.agents: list[Agent] = []
        self.events = 0
        # The agents that the benchmark has ended. A reported failure of any other agent is false.
        self.gone: set[str] = set()

    def start(self, network: Network | None = None, *extra: str, gate: int | None = None) -> Agent:
        """Starts one more agent. Without `network`, the agents take turns to go into the networks."""
        index = len(self.agents)
        network = network or self.networks[index % len(self.networks)]
        binary = self.binaries[index % len(self.binaries)]
        self.agents.append(Agent(binary, f"host-{index:05}", network, index, [*self.options, *extra], gate))
        return self.agents[-1]

    def form(self, timeout: float = 300.0) -> float:
        """Starts all agents, which join the first one. Returns the seconds from the start of the second agent until
        each agent lists all members."""
        first = self.start()
        first.caller().close()
        start = time.perf_counter()
        for _ in self.binaries[1:]:
            self.start(None, f"-retry-join={first.bind}", "-retry-interval=5s")
        self.wait_for_all(timeout)
        return time.perf_counter() - start

    def wait_for_all(self, timeout: float) -> None:
        """Waits until each agent lists as many members as there are agents."""
        end = time.perf_counter() + timeout
        for agent in self.agents:
            caller = agent.caller()
            try:
                while int(caller.call("stats")["serf"]["members"]) < len(self.agents):
                    if time.perf_counter() > end:
                        raise RuntimeError(f"{agent.name} does not list all after {timeout:.0f} s")
                    time.sleep(0.02)
            finally:
                caller.close()

    def wait_for_host_keys(self) -> None:
        """Waits until each Fyrd agent has stored the host keys of all others. Until then, the cluster is not at rest."""
        peers = [agent for agent in self.agents if agent.host_keys() is not None]
        # A request may wait ten minutes for a probe.
        limit = 660 + len(peers)
        end = time.perf_counter() + limit
        for agent in peers:
            while (agent.host_keys() or 0) < len(peers) - 1:
                if time.perf_counter() > end:
                    raise RuntimeError(f"{agent.name} has {agent.host_keys()} host keys after {limit} s")
                time.sleep(0.5)

    def listen(self) -> None:
        for agent in self.agents:
            agent.listen()

    def living(self) -> list[Agent]:
        return [agent for agent in self.agents if agent.name not in self.gone]

    def absorb(self, agents: list[Agent]) -> None:
        for agent in agents:
            agent.absorb()

    def arrivals(self, keys: list[Key], agents: list[Agent], start: float, timeout: float) -> list[float]:
        """Waits until these agents have reported all these events. Returns the delays of the reported events."""

        def all_there() -> bool:
            if time.perf_counter() - COLLECTOR.last < QUIET_S:
                return False
            self.absorb(agents)
            return all(key in agent.seen for agent in agents for key in keys)

        wait_until(all_there, timeout)
        self.absorb(agents)
        return [agent.seen[key][0] - start for agent in agents for key in keys if key in agent.seen]

    def new_events(self, count: int) -> tuple[list[Key], list[bytes]]:
        """Makes `count` events with new names. Returns their keys and the requests that send them."""
        names = [f"event{self.events + index}" for index in range(count)]
        self.events += count
        requests = [packed("event", {"Name": name, "Payload": b"x" * 100, "Coalesce": False}) for name in names]
        return [("user", name) for name in names], requests

    def false_failures(self) -> int:
        living = self.living()
        self.absorb(living)
        return sum(kind == "member-failed" and name not in self.gone for agent in living for kind, name in agent.seen)

    def cpu_s(self) -> float:
        return sum(cpu_s(agent.pid) for agent in self.living())

    def stop(self) -> None:
        # All agents are killed before the first is cleaned up. Killing a thousand one by one would take minutes,
        # because the remaining agents work harder with each death.
        for agent in self.agents:
            if agent.process.poll() is None:
                agent.process.kill()
        for agent in self.agents:
            agent.end()
