"""Debian hosts with systemd (tests/hosts.sh) that run Fyrd or Serf with the packaged unit."""
import base64
import dataclasses
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .figures import OURS

TOP = Path(__file__).resolve().parents[2]
HOSTS = TOP / "tests/hosts.sh"
DIST = TOP / "dist"
AGREEMENT_S = 180.0


@dataclasses.dataclass(frozen=True)
class Program:
    """A column of the results."""

    label: str
    # The name of the command, the service and its user.
    name: str
    # The hosts run these in turn.
    binaries: list[Path]
    settings: dict[str, object]


@dataclasses.dataclass(frozen=True)
class Trouble:
    at: float
    host: int
    kind: str
    lasts: float


class Fleet:
    """Hosts that run one program as a service."""

    def __init__(self, program: Program, count: int):
        self.program, self.name, self.count = program, program.name, count
        self.directory = Path(tempfile.gettempdir()) / f"trouble-{program.label}-{secrets.token_hex(4)}"
        self.state = Path("var/lib") / self.name
        self.heard = self.state / "heard"
        self.key = new_key()
        self.actions: list[str] = []

    def hosts(self, *words: object, check: bool = True) -> str:
        command = [HOSTS, words[0], self.directory, *words[1:]]
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
        if check and done.returncode != 0:
            raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr.strip()[-600:]}")
        return done.stdout

    def on(self, host: int, *words: object, check: bool = True) -> str:
        return self.hosts("on", host, *words, check=check)

    def root(self, host: int) -> Path:
        return Path(self.hosts("root", host).strip())

    def up(self) -> None:
        self.hosts("up", self.count, "--while", os.getpid())
        for host in range(1, self.count + 1):
            self.install(host)

    def start(self) -> None:
        self.each(lambda host: self.on(host, "systemctl", "enable", "--now", self.name))
        if self.agree(time.monotonic()) is None:
            raise RuntimeError(f"the hosts with {self.program.label} formed no cluster within {AGREEMENT_S:g} s")

    def down(self) -> None:
        if self.directory.exists():
            self.hosts("down", check=False)

    def each(self, task: Callable[[int], object]) -> None:
        with ThreadPoolExecutor(self.count) as pool:
            list(pool.map(task, range(1, self.count + 1)))

    def install(self, host: int) -> None:
        """What the package brings, and a cluster's configuration. Serf has the same under its own name."""
        root, name = self.root(host), self.name
        binaries = self.program.binaries
        shutil.copy(binaries[host % len(binaries)], root / "usr/bin" / name)
        (root / f"usr/lib/systemd/system/{name}.service").write_text(self.unit())
        (root / f"usr/lib/sysusers.d/{name}.conf").write_text(self.ours((DIST / "sysusers/fyrd.conf").read_text()))
        self.on(host, "systemd-sysusers")
        config = root / "etc" / name
        config.mkdir(exist_ok=True)
        (config / "agent.json").write_text(self.ours((DIST / "agent.json").read_text()))
        own = {**self.join_settings(host), "event_handlers": ["user=/usr/local/bin/heard"]}
        (config / "cluster.json").write_text(json.dumps({**own, **self.program.settings}))
        (root / self.state).mkdir(exist_ok=True)
        (root / self.state / "keyring").write_text(json.dumps([self.key]))
        self.on(host, "chown", "-R", f"{name}:{name}", f"/{self.state}", f"/etc/{name}")
        self.on(host, "chmod", "-R", "go=", f"/{self.state}")
        self.on(host, "systemctl", "daemon-reload")

    def seeds(self) -> dict[int, str]:
        return {host: f"10.77.0.{host}" for host in range(1, min(self.count, 3) + 1)}

    def join_settings(self, _host: int, /) -> dict[str, object]:
        return {"retry_join": list(self.seeds().values())}

    def ours(self, text: str) -> str:
        return text.replace("fyrd", self.name)

    def unit(self) -> str:
        """The packaged unit. Serf cannot tell systemd that it is ready or alive."""
        text = (DIST / "systemd/fyrd.service").read_text()
        if self.name == OURS:
            return text
        lines = (line for line in self.ours(text).splitlines() if not line.startswith("WatchdogSec="))
        return "\n".join(lines).replace("Type=notify", "Type=simple") + "\n"

    def alive(self, host: int) -> int:
        """How many members this host takes for alive; none if its agent does not answer."""
        try:
            members = json.loads(self.on(host, self.name, "members", "-format=json", check=False))["members"]
        except (ValueError, KeyError):
            return 0
        return sum(member["status"] == "alive" for member in members or [])

    def agree(self, since: float) -> float | None:
        """Seconds until each host lists all as alive, or None if that takes longer than AGREEMENT_S."""
        wait_until(since)
        for host in range(1, self.count + 1):
            while self.alive(host) != self.count:
                if time.monotonic() > since + AGREEMENT_S:
                    self.explain_disagreement()
                    return None
                time.sleep(0.2)
        return time.monotonic() - since

    def explain_disagreement(self) -> None:
        """Shows what each host lists, which tells a split cluster from an agent that is not running."""
        for host in range(1, self.count + 1):
            members = self.on(host, self.name, "members", check=False).splitlines()
            say(f"  {self.program.label}: host {host} lists " + "; ".join(" ".join(line.split()[:3]) for line in members))

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Puts a file on all hosts."""
        for host in range(1, self.count + 1):
            file = self.root(host) / path
            file.parent.mkdir(exist_ok=True)
            file.write_text(text)
            file.chmod(mode)

    def read_lines(self, host: int, path: Path) -> list[list[str]]:
        """The words of each line that handlers have written to this file."""
        file = self.root(host) / path
        return [line.split() for line in file.read_text().splitlines()] if file.exists() else []

    def record(self, host: int, action: str) -> None:
        """Notes an action for `save_logs`, in the time format of the agents' logs."""
        self.actions.append(f"{time.time():.6f} h{host} {action}\n")

    def save_logs(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for host in range(1, self.count + 1):
            log = self.on(host, "journalctl", "--output=short-unix", "--unit", self.name, check=False)
            (directory / f"h{host}.log").write_text(log)
            runs = self.read_lines(host, self.heard)
            (directory / f"h{host}.handled").write_text("".join(" ".join(run) + "\n" for run in runs))
        if self.actions:
            (directory / "actions.log").write_text("".join(self.actions))

    def trouble(self, begin: float, trouble: Trouble) -> None:
        wait_until(begin + trouble.at)
        host = trouble.host
        if trouble.kind == "kill":
            self.on(host, "systemctl", "kill", "--kill-whom=main", "--signal=KILL", self.name)
        elif trouble.kind == "restart":
            self.on(host, "systemctl", "restart", self.name)
        elif trouble.kind == "power":
            self.hosts("power", host, "off")
            wait_until(begin + trouble.at + trouble.lasts)
            self.hosts("power", host, "on")
        else:
            self.hosts("cable", host, "out")
            wait_until(begin + trouble.at + trouble.lasts)
            self.hosts("cable", host, "in")


def new_key() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode()


def wait_until(moment: float) -> None:
    time.sleep(max(0.0, moment - time.monotonic()))


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)
