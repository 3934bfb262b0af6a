"""The measurements of a comparison, and the tables that show them."""
import dataclasses
import json
import os
import platform
import statistics
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

OURS, THEIRS = "fyrd", "serf"


@dataclasses.dataclass(frozen=True)
class Figure:
    """One line of the table. With `more_is_better`, the ratio is Fyrd's median divided by Serf's."""

    row: str
    key: str
    label: str
    unit: str
    more_is_better: bool = False
    # True if the worst sample is shown instead of the median.
    worst: bool = False
    # True for lost events and false failures, the only figures that pass or fail.
    must_be_zero: bool = False


FIGURES = [
    Figure("alone", "alone_rss", "RSS of one agent alone", "MB"),
    Figure("alone", "alone_private", "its private memory", "MB"),
    Figure("alone", "alone_cpu", "its idle CPU", "ms/s"),
    Figure("form", "form", "all started, all see all", "s"),
    Figure("rest", "rest_cpu", "CPU of a node at rest", "ms/s"),
    Figure("rest", "rest_bytes", "bytes a node sends at rest", "B/s"),
    Figure("rest", "rest_packets", "packets a node sends at rest", "1/s"),
    Figure("rest", "rest_rss", "RSS of a node", "MB"),
    Figure("rest", "rest_private", "private memory of a node", "MB"),
    Figure("event", "event", "user event to the last agent", "ms"),
    Figure("event", "event_lost", "deliveries missing after 20 s", "", worst=True, must_be_zero=True),
    Figure("event", "event_wire", "bytes on the wire for one event", "kB"),
    Figure("burst", "burst", "300 events at once: all arrived", "s"),
    Figure("burst", "burst_lost", "of them lost", "deliveries", worst=True, must_be_zero=True),
    Figure("burst", "burst_doubled", "of them doubled", "deliveries", worst=True),
    Figure("burst", "burst_wire", "bytes on the wire for the burst", "kB"),
    Figure("query", "query", "query: last ack", "ms"),
    Figure("query", "query_missing", "acks missing", "", worst=True),
    Figure("leave", "leave", "leave after a burst, seen by all", "s"),
    Figure("leave", "leave_unseen", "agents that did not see it", "", worst=True),
    Figure("kill", "kill_first", "kill -9: first notice", "s"),
    Figure("kill", "kill_last", "kill -9: last notice", "s"),
    Figure("kill", "kill_unseen", "agents that did not see it", "", worst=True),
    Figure("restart", "restart", "a failed agent restarts: listed as alive by all", "s"),
    Figure("restart", "restart_unseen", "agents that did not list it", "", worst=True),
    Figure("stop", "stop_last", "SIGSTOP: last notice", "s"),
    Figure("cut", "cut_last", "link cut: last notice", "s"),
    Figure("false", "false_failures", "failures told of agents that live", "", worst=True, must_be_zero=True),
    Figure("together", "together", "40 start together through ten: slowest start", "s", worst=True),
    Figure("together", "together_median", "median of the starts", "s"),
    Figure("rpc", "members_cpu", "`members`: CPU of the agent a call", "us"),
    Figure("rpc", "members_rate", "`members` a second", "1/s", more_is_better=True),
    Figure("rpc", "stats_cpu", "`stats`: CPU of the agent a call", "us"),
    Figure("rpc", "stats_rate", "`stats` a second", "1/s", more_is_better=True),
    Figure("rpc", "event_cpu", "`event`: CPU of the agent a call", "us"),
    Figure("rpc", "event_rate", "`event` a second", "1/s", more_is_better=True),
    Figure("rpc", "event_delivered", "of these events, all members get", "events", more_is_better=True),
    Figure("rpc", "event_share", "as a share of the accepted ones", "%", more_is_better=True),
]
ROWS = list(dict.fromkeys(figure.row for figure in FIGURES))


class Samples:
    """The samples of each contender and figure, in the order of measurement."""

    def __init__(self) -> None:
        self.values: dict[str, dict[str, list[float]]] = {}
        self.notes: list[str] = []

    def add(self, contender: str, key: str, value: float) -> None:
        self.values.setdefault(contender, {}).setdefault(key, []).append(round(value, 4))

    def extend(self, contender: str, key: str, values: Iterable[float]) -> None:
        for value in values:
            self.add(contender, key, value)

    def note(self, text: str) -> None:
        """Adds a note for the reader of the table, for example that a row could not be measured."""
        self.notes.append(text)
        print("note:", text, flush=True)

    def of(self, contender: str, figure: Figure) -> float | None:
        values = self.values.get(contender, {}).get(figure.key)
        if not values:
            return None
        return max(values) if figure.worst else statistics.median(values)


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.0f}" if abs(value) >= 100 or value == int(value) else f"{value:.3g}"


def line(figure: Figure, samples: Samples, contenders: list[str]) -> str | None:
    """A line of the table, which compares the first contender with the second."""
    ours, theirs = (samples.of(contender, figure) for contender in contenders)
    if ours is None and theirs is None:
        return None
    # If a median is zero, there is no ratio.
    ratio = None
    if ours and theirs:
        ratio = ours / theirs if figure.more_is_better else theirs / ours
    # The mixed setting measures only Serf's agents.
    is_judged = figure.must_be_zero and ours is not None and contenders[0] == OURS
    verdict = ("pass" if ours == 0 else "FAIL") if is_judged else ""
    unit = f", {figure.unit}" if figure.unit else ""
    count = len(samples.values.get(contenders[0], {}).get(figure.key, []))
    cells = [figure.label + unit, number(theirs), number(ours), number(ratio), verdict]
    return "| " + " | ".join([*cells, str(count)]) + " |"


def table(samples: Samples, contenders: list[str]) -> str:
    ours, theirs = contenders
    head = [f"| figure | {theirs} | {ours} | ratio | check | samples |", "|---|---:|---:|---:|---|---:|"]
    lines = (line(figure, samples, contenders) for figure in FIGURES)
    return "\n".join([*head, *(text for text in lines if text)])


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table whose first column has the names of the rows, and whose other columns have numbers."""
    first, *others = (f"| {' | '.join(cells)} |" for cells in (head, *rows))
    return "\n".join([first, "|---|" + "---:|" * (len(head) - 1), *others])


def first_line(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return (done.stdout or done.stderr).strip().split("\n")[0] or "unknown"


def cpu_model() -> str:
    for text in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if text.startswith("model name"):
            return text.partition(":")[2].strip()
    return platform.machine()


def machine(binaries: dict[str, str]) -> dict[str, object]:
    """The machine and the programs with which the figures were measured."""
    here = os.path.dirname(os.path.realpath(__file__))
    return {
        "date": time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime()),
        "cpu": cpu_model(),
        "cores": os.cpu_count(),
        "kernel": ".".join(platform.release().split(".")[:2]),
        "load at the start": round(os.getloadavg()[0], 2),
        "commit": first_line("git", "-C", here, "describe", "--always", "--dirty", "--abbrev=12"),
        **{f"version of {name}": first_line(path, "--version") for name, path in binaries.items()},
    }


def storage(directory: Path) -> dict[str, object]:
    """Where the agents keep their state, and on which file system."""
    kind = first_line("findmnt", "--noheadings", "--output=FSTYPE", "--target", str(directory))
    return {"snapshots in": f"{directory} ({kind})"}


def write(folder: Path, name: str, about: dict[str, object], samples: Samples, text: str) -> None:
    """Writes a file for people, and a file with all samples for programs."""
    about = {**about, "load at the end": round(os.getloadavg()[0], 2)}
    folder.mkdir(parents=True, exist_ok=True)
    described = "\n".join(f"- {key}: {value}" for key, value in about.items())
    notes = "".join(f"\n- {note}" for note in samples.notes)
    parts = [f"# {name}", described, text] + ([f"Notes:\n{notes}"] if notes else [])
    (folder / f"{name}.md").write_text("\n\n".join(parts) + "\n", encoding="utf-8")
    content = {"about": about, "samples": samples.values, "notes": samples.notes}
    (folder / f"{name}.json").write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")
