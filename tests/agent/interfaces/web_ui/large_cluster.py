"""Plays an agent of a large cluster: the page and the forms come from a real agent, the members are made up."""

import contextlib
import http.server
import json
import math
import random
import threading
import time
import urllib.request

ROLES = ["web", "web", "web", "db", "cache", "queue", "batch"]
# Places with their positions in milliseconds, and their shares of the hosts.
SITES = {"fra": (0, 0, 5), "ams": (7, 2, 3), "nyc": (80, 0, 4), "sgp": (-30, 160, 2)}


def stamp(seconds_ago):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - seconds_ago))


class Cluster:
    """Members in the form of `sample`, which is a real member with its coordinate."""

    def __init__(self, sample, this, count, sites=("fra",), in_trouble=True, seed=7):
        self.dice = random.Random(seed)
        self.this = json.loads(json.dumps(this))
        shares = [site for site in sites for _ in range(SITES[site][2])]
        self.members = [self.member(sample, number, shares[number % len(shares)]) for number in range(count)]
        if in_trouble:
            self.break_some(count)
        own = self.members[0]
        self.this["member"] = {key: own[key] for key in this["member"]}
        self.this.update(members=count, uptime_seconds=263000)
        here = own["coordinate"]
        for member in self.members:
            member["rtt"] = round(distance(here, member["coordinate"]), 3)
        self.events = self.past()
        # How many clients follow the events.
        self.streams = 0
        # Whether a proxy answers instead, as nginx does for an agent that has ended, and how often it has.
        self.is_lost = False
        self.in_vain = 0
        self.proxy_error = (502, "text/html", b"<html><body>502 Bad Gateway</body></html>")
        # How many seconds the agent's clock is ahead.
        self.clock_offset = 0
        # How many seconds the answer for a path takes.
        self.delays = {}

    def member(self, sample, number, site):
        role = ROLES[number % len(ROLES)]
        x, y, _ = SITES[site]
        noise = [self.dice.gauss(0, 0.00008) for _ in range(8)]
        vec = [x / 1000 + noise[0], y / 1000 + noise[1], *noise[2:]]
        tags = {"role": role, "dc": site, "rack": f"{site}-{number % 12 + 1:02}", "version": "2.14.1"}
        if role == "web":
            tags["http"] = "8080"
        ages = self.dice.choice([3, 9, 30]) * 86400 + self.dice.random() * 86400
        return {
            **sample,
            "name": f"{role}-{site}-{number + 1:02}",
            "addr": f"10.{list(SITES).index(site)}.{number // 250}.{number % 250 + 1}:7946",
            "tags": tags,
            "status": "alive",
            "ready": True,
            "since": stamp(ages),
            "coordinate": {"vec": vec, "height": 0.0001, "adjustment": 0.0, "error": 0.2},
        }

    def break_some(self, count):
        hosts, bad = self.members[1:], max(1, min(3, count // 10), count // 50)
        failed = self.dice.sample(hosts, bad)
        for member, age in zip(failed, [42, 45, 380, 1300, 8000, 90000] * count, strict=False):
            member.update(status="failed", ready=False, since=stamp(age))
        rest = [member for member in hosts if member["status"] == "alive"]
        unfit = self.dice.sample(rest, bad)
        reasons = [("unready", "web"), ("drain", "kernel update, back at 04:00"), ("unready", "disk,web")]
        for number, member in enumerate(unfit):
            key, reason = reasons[number % len(reasons)]
            member["tags"][key] = reason
            member.update(ready=False, since=stamp(95 + 400 * number))
        for member in [member for member in rest if member["ready"]][:: max(1, count // 3)][1:]:
            member.update(status="left", ready=False, since=stamp(30000))

    def past(self):
        """What has happened, the oldest first."""
        events = [{"event": "user", "name": "deploy", "payload": "web 2.14.1", "ltime": 4, "coalesce": True, "age": 5400}]
        for member in self.members:
            age = time.time() - time.mktime(time.strptime(member["since"], "%Y-%m-%dT%H:%M:%SZ")) + time.timezone
            kind = {"failed": "member-failed", "left": "member-leave"}.get(member["status"], "member-update")
            if age < 20000 and not member["ready"]:
                entry = {key: member[key] for key in ("name", "addr", "port", "tags", "status", "protocol")}
                events.append({"event": kind, "members": [entry], "age": age})
        events.sort(key=lambda event: -event["age"])
        for event in events:
            event["time"] = stamp(event.pop("age"))
        return events


def distance(a, b):
    return 1000 * (math.dist(a["vec"], b["vec"]) + a["height"] + b["height"])


def serve(page, headers, cluster):
    """Answers at a free port of 127.0.0.1 until the program ends, and returns the address."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_):
            pass

        def date_time_string(self, _=None):
            return super().date_time_string(time.time() + cluster.clock_offset)

        def reply(self, kind, body, more=(), status=200):
            self.send_response(status)
            for name, value in [("Content-Type", kind), ("Content-Length", str(len(body))), *more]:
                self.send_header(name, value)
            # The page may be gone after a delay.
            with contextlib.suppress(OSError):
                self.end_headers()
                self.wfile.write(body)

        def do_GET(self):
            path = self.path.split("?")[0]
            time.sleep(cluster.delays.get(path, 0))
            if cluster.is_lost:
                cluster.in_vain += 1
                status, kind, body = cluster.proxy_error
                self.reply(kind, body, status=status)
            elif path == "/":
                self.reply("text/html; charset=utf-8", page() if callable(page) else page, headers.items())
            elif path == "/v1/self":
                self.reply("application/json", json.dumps(cluster.this).encode())
            elif path == "/v1/members":
                located = "coordinates=true" in self.path
                members = [{k: v for k, v in m.items() if located or k != "coordinate"} for m in cluster.members]
                self.reply("application/json", json.dumps({"index": "1-1", "members": members}).encode())
            elif path == "/v1/events":
                self.stream()
            else:
                self.send_error(404)

        def stream(self):
            self.close_connection = True
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            for number, event in enumerate(cluster.events):
                self.wfile.write(f"id: 1-{number}\nevent: {event['event']}\ndata: {json.dumps(event)}\n\n".encode())
            cluster.streams += 1
            try:
                while not cluster.is_lost:
                    self.wfile.write(b":\n\n")
                    time.sleep(0.1)
            except OSError:
                pass
            cluster.streams -= 1

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/"


def read(address):
    """What a real agent answers: the page with its headers, one member, and itself."""
    def ask(path, accept="*/*"):
        return urllib.request.urlopen(urllib.request.Request(address + path, headers={"Accept": accept}))

    page = ask("", "text/html")
    security = ["Content-Security-Policy", "X-Content-Type-Options"]
    headers = {name: page.headers[name] for name in security}
    sample = json.load(ask("v1/members?coordinates=true"))["members"][0]
    return page.read(), headers, sample, json.load(ask("v1/self"))
