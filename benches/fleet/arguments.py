"""The command-line options that the benchmarks share."""
import argparse
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from .figures import OURS, THEIRS

TOP = Path(__file__).resolve().parents[2]
SHIPPED = str(TOP / "target/shipped/fyrd")
SERF = "/usr/bin/serf"
RELEASED = "released"
# The default and the help of each option that names a binary, in the order of the columns of a table.
BINARY_OPTIONS = {
    THEIRS: (SERF, f"Serf's binary ({SERF})"),
    RELEASED: (None, "an earlier version of Fyrd to compare with"),
    OURS: (SHIPPED, "Fyrd's binary (target/shipped/fyrd)"),
}


def parser(description: str | None, *programs: str) -> argparse.ArgumentParser:
    """A parser with `--results`, and with an option such as `--serf` for the binary of each of these programs."""
    made = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    for program in programs:
        add_binary(made, program)
    made.add_argument("--results", type=Path, default=TOP / "benches/results", help="directory for the results")
    return made


def add_binary(parser: argparse.ArgumentParser, program: str) -> None:
    default, text = BINARY_OPTIONS[program]
    parser.add_argument(f"--{program}", type=binary, default=default, metavar="BINARY", help=text)


def binaries(args: argparse.Namespace) -> dict[str, str]:
    """The path of each program that takes part."""
    return {program: path for program in BINARY_OPTIONS if (path := getattr(args, program, None))}


def binary(text: str) -> str:
    """The type of an option that names a binary. The path is absolute, because some agents run in other directories."""
    path = os.path.realpath(text)
    if not os.access(path, os.X_OK):
        advice = "`cargo build --profile shipped` makes target/shipped/fyrd"
        raise argparse.ArgumentTypeError(f"{path} is not executable; {advice}")
    return path


def names(known: Sequence[str], may_be_empty: bool = False) -> Callable[[str], list[str]]:
    """The type of an option that takes some of these names, separated by commas."""

    def parse(text: str) -> list[str]:
        if may_be_empty and not text:
            return []
        # A name may itself contain a comma.
        chosen = [text] if text in known else text.split(",")
        unknown = [name for name in chosen if name not in known]
        if unknown:
            raise argparse.ArgumentTypeError(f"there is no {', '.join(unknown)}; there are: {'; '.join(known)}")
        return chosen

    return parse


def numbers(text: str) -> list[int]:
    """The type of an option that takes integers, separated by commas."""
    return [int(number) for number in text.split(",")]


def require_root(parser: argparse.ArgumentParser) -> None:
    if os.geteuid() != 0:
        parser.error("this needs root: it starts hosts in namespaces")
