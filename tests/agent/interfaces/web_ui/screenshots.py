"""Retakes the screenshots in docs/images, from 60 agents in three network namespaces with delayed links.

Usage, as root: PYTHONPATH=benches /usr/bin/python3 -B tests/agent/interfaces/web_ui/screenshots.py BINARY
"""

import json
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from browser import Browser, until, write_png
from fleet.network import Link, Network, alone_with_its_network

IMAGES = Path(__file__).resolve().parents[4] / "docs/images"
SITES = ["fra", "nyc", "sgp"]
ROLES = ["web", "web", "cache", "db", "web"]
ROUND_TRIPS_S = {("fra", "nyc"): 0.080, ("fra", "sgp"): 0.160, ("nyc", "sgp"): 0.210}
# The time that network coordinates need to converge.
SETTLE_S = 1200
# Keeps the pictures from going stale with each release.
HIDE_VERSION = "$('about').textContent = $('about').textContent.replace(/ · Fyrd.*/, ''); renderSelf = () => {}"


class Agent:
    def __init__(self, binary: Path, directory: Path, network: Network, config: dict[str, object]) -> None:
        self.binary = binary
        self.directory = directory
        self.rpc = config["rpc_addr"]
        self.network = network
        directory.mkdir()
        (directory / "config.json").write_text(json.dumps(config))
        with network.entered():
            self.process = subprocess.Popen([binary, "agent", "-config-file=config.json"], cwd=directory, stdout=subprocess.DEVNULL)

    def cli(self, command: str, *args: str) -> None:
        with self.network.entered():
            subprocess.run([str(self.binary), command, f"-rpc-addr={self.rpc}", *args], check=True)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


def start_cluster(stack: ExitStack, binary: Path, networks: dict[str, Network]) -> list[Agent]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    key = subprocess.check_output([binary, "keygen"], text=True).strip()
    agents = []
    for index in range(60):
        site = SITES[index % len(SITES)]
        role = ROLES[index % len(ROLES)]
        name = f"{role}-{site}-{index + 1:02}"
        config: dict[str, object] = {
            "node_name": name,
            "profile": "wan",
            "bind": networks[site].address(index),
            "rpc_addr": f"{networks[site].rpc_address}:{8000 + index}",
            "encrypt_key": key,
            "snapshot_path": "",
            "retry_join": [networks["fra"].address(0)],
            "tags": {"role": role, "dc": site, "http": "8080"},
            "checks": [{"name": role, "command": "test ! -e sick"}],
        }
        if index == 0:
            config["http_addr"] = "127.0.0.1:7380"
        agents.append(stack.enter_context(closing(Agent(binary, directory / name, networks[site], config))))
    return agents


def cause_trouble(agents: list[Agent]) -> None:
    for index in (20, 41):
        agents[index].process.send_signal(signal.SIGINT)
    agents[0].cli("event", "deploy", "web 2.14.1")
    agents[8].cli("drain", "-reason=kernel update")
    for index in (12, 49):
        (agents[index].directory / "sick").touch()
    for index in (15, 34, 54):
        agents[index].close()


def take_picture(page: Browser, name: str, width: int, height: int, is_dark: bool) -> None:
    page.size(width, height, is_dark)
    page.open("http://127.0.0.1:7380/")
    until(lambda: page.script("return document.querySelector('#map table')"), "the map is drawn", page.text)
    until(lambda: page.count("Failed") == page.count("Unready") == "3", "the trouble is shown", page.text, timeout=180)
    page.script(HIDE_VERSION)
    write_png(page, IMAGES / f"{name}.png")


def main() -> None:
    alone_with_its_network()
    networks = {site: Network(number, number) for number, site in enumerate(SITES)}
    with ExitStack() as stack:
        for (one, other), round_trip_s in ROUND_TRIPS_S.items():
            stack.enter_context(closing(Link(networks[one], networks[other], round_trip_s / 2)))
        agents = start_cluster(stack, Path(sys.argv[1]).resolve(), networks)
        time.sleep(SETTLE_S)
        cause_trouble(agents)
        with networks["fra"].entered(), closing(Browser()) as page:
            take_picture(page, "page", 1280, 900, is_dark=False)
            take_picture(page, "page-narrow", 360, 700, is_dark=True)


if __name__ == "__main__":
    main()
