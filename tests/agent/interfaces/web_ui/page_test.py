"""Opens an agent's page in Chromium, beside a cluster of agents on this host.

Usage: page_test.py PROGRAM FOLDER PORT,PORT... [TEST...].
"""

import contextlib
import json
import signal
import subprocess
import sys
import threading
import time
import unittest
import urllib.request
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import large_cluster
from browser import Browser, Keys, until

HOSTILE = "<img src=x onerror=document.title='hit'>"
PROGRAM = FOLDER = None
PORTS = []


class Agent:
    """An agent that answers HTTP."""

    def __init__(self, name, *args, join=None):
        gossip, rpc, http = (f"127.0.0.1:{PORTS.pop()}" for _ in range(3))
        self.gossip, self.rpc, self.page = gossip, rpc, f"http://{http}/"
        command = [PROGRAM, "agent", f"-node={name}", f"-bind={gossip}", f"-rpc-addr={rpc}", f"-http-addr={http}", "-profile=local"]
        command += [f"-join={join.gossip}"] if join else []
        self.name = name
        self.command = [*command, *args]
        self.start()

    def start(self):
        with open(FOLDER / f"{self.gossip}.log", "a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, cwd=FOLDER)
        until(lambda: self.cli("info", check=False).returncode == 0, f"{self.name} answers")

    def cli(self, *args, check=True):
        return subprocess.run([PROGRAM, *args[:1], f"-rpc-addr={self.rpc}", *args[1:]], check=check, capture_output=True, text=True)

    def serves_http(self):
        try:
            with urllib.request.urlopen(f"{self.page}healthz"):
                return True
        except OSError:
            return False

    def end(self, how=signal.SIGKILL):
        if self.process.poll() is None:
            self.process.send_signal(how)
        self.process.wait(30)


class Proxy(BaseHTTPRequestHandler):
    """Passes on what is asked for below /fyrd, as proxies do for one of many services."""

    target = ""

    def do_GET(self):
        if not self.path.startswith("/fyrd"):
            self.send_error(404)
            return
        request = urllib.request.Request(self.target + self.path.removeprefix("/fyrd").lstrip("/"), headers=dict(self.headers))
        with urllib.request.urlopen(request) as answer:
            self.send_response(answer.status)
            self.send_header("Content-Type", answer.headers["Content-Type"])
            self.end_headers()
            # The page or the agent may end first.
            with contextlib.suppress(OSError, HTTPException):
                while part := answer.read1():
                    self.wfile.write(part)

    def log_message(self, *_):
        """Requests are not reported."""


class BrowserTest(unittest.TestCase):
    """All tests share a browser, and each has a tab of its own."""

    browser = None

    def setUp(self):
        if not BrowserTest.browser:
            BrowserTest.browser = Browser()
            unittest.addModuleCleanup(self.browser.close)
        self.addCleanup(self.browser.renew)


class PageTest(BrowserTest):
    """A cluster of real agents."""

    @classmethod
    def setUpClass(cls):
        cls.shown = Agent("shown", "-tag=role=web", "-tag=dc=north")
        cls.agents = [
            cls.shown,
            Agent("web-2", "-tag=role=web", "-tag=dc=south", join=cls.shown),
            Agent("web-10", "-tag=role=web", "-tag=dc=south", join=cls.shown),
            Agent("db-1", "-tag=role=db", "-tag=dc=north", join=cls.shown),
            Agent(HOSTILE, f"-tag=note={HOSTILE}", join=cls.shown),
        ]

    @classmethod
    def tearDownClass(cls):
        for agent in cls.agents:
            agent.end()

    def open(self, address="", agent=None):
        self.browser.open((agent or self.shown).page + address)
        return self.browser

    def start(self, name, *args):
        agent = Agent(name, *args, join=self.shown)
        self.addCleanup(self.shown.cli, "force-leave", "-prune", name)
        self.addCleanup(agent.end)
        return agent

    def test_changes_show_while_the_page_is_open(self):
        page = self.open()
        until(lambda: len(page.names()) >= 5, "the members are listed", page.text)
        self.assertEqual(page.count("Failed"), "0")
        guest = self.start("guest", "-tag=role=batch")
        until(lambda: page.row("guest")["status"] == "alive", "the new member is listed", page.text)
        until(lambda: "guest joined" in page.events(), "its join is an event", page.events)

        guest.cli("tags", "-set", "drain=new kernel")
        until(lambda: page.row("guest")["status"] == "drained", "it is drained", page.text)
        self.assertEqual((page.count("Unready"), page.names()[0]), ("1", "guest"))
        self.assertIn("drain=new kernel", page.row("guest")["tags"])
        until(lambda: "guest drained: new kernel" in page.events(), "that is an event", page.events)
        guest.cli("tags", "-delete", "drain")
        until(lambda: page.row("guest")["status"] == "alive", "it is back", page.text)

        guest.end()
        until(lambda: page.row("guest")["status"] == "failed", "it has failed", page.text)
        self.assertEqual((page.count("Failed"), page.names()[0]), ("1", "guest"))
        until(lambda: "guest failed" in page.events(), "that is an event", page.events)
        # A page that is opened after the incident shows it too.
        late = self.open("?late")
        until(lambda: "guest failed" in late.events(), "a later page has the event", late.events)
        self.shown.cli("force-leave", "-prune", "guest")
        until(lambda: "guest" not in page.names(), "it is forgotten", page.text)

    def test_the_keyboard_filters_sorts_and_groups(self):
        page = self.open()
        until(lambda: len(page.names()) >= 5, "the members are listed", page.text)
        page.press("/")
        page.press("role=web")
        until(lambda: page.names() == ["shown", "web-2", "web-10"], "only web hosts are listed", page.names)
        page.press(Keys.ESCAPE + "web- dc=SOU*h")
        until(lambda: page.names() == ["web-2", "web-10"], "words and patterns filter", page.names)
        page.press(Keys.ESCAPE + "role=web")
        until(lambda: len(page.names()) == 3, "web hosts are listed again", page.names)
        page.tab_to("Name")
        page.press(Keys.ENTER)
        page.press(Keys.ENTER)
        until(lambda: page.names() == ["web-10", "web-2", "shown"], "names are in reverse order", page.names)
        page.tab_to("group")
        page.press("dc")
        until(lambda: page.groups() == ["north", "south"], "there are two groups", page.groups)
        page.tab_to("Columns")
        page.press(Keys.ENTER)
        page.tab_to("dc")
        page.press(" ")
        until(lambda: page.row("web-2")["own"] == "south", "a tag is a column", page.text)

        # The address has all of it, for a colleague.
        view = (page.names(), page.groups(), page.value("#query"))
        until(lambda: "columns=dc" in page.address(), "the address has the view", page.address)
        address = page.address()
        page.renew()
        page.open(address)
        until(lambda: (page.names(), page.groups(), page.value("#query")) == view, "it opens the same view", page.text)
        self.assertEqual(page.row("web-2")["own"], "south")

    def test_counts_filter(self):
        page = self.open()
        until(lambda: len(page.names()) >= 5, "the members are listed", page.text)
        page.tab_to("Left")
        page.press(Keys.ENTER)
        until(lambda: page.names() == [], "none has left", page.names)
        page.tab_to("Show all members")
        page.press(Keys.ENTER)
        until(lambda: len(page.names()) >= 5, "all are listed again", page.names)

    def test_user_events_do_not_hide_failures(self):
        guest = self.start("failing")
        # An agent answers RPC before it has joined.
        until(lambda: "failing" in self.shown.cli("members").stdout, "it is a member")
        guest.end()
        until(lambda: "failing" in self.shown.cli("members", "-status=failed").stdout, "it has failed")
        # More than a page of events.
        for _ in range(160):
            self.shown.cli("event", "-coalesce=false", "tick")
            self.shown.cli("event", "-coalesce=false", "tock")
        page = self.open()
        until(lambda: "event tock" in page.events(), "the events are listed", page.events)
        page.script("const kinds = document.querySelector('#kinds'); kinds.value = 'members'; kinds.dispatchEvent(new Event('change'))")
        until(lambda: "failing failed" in page.events() and "tick" not in page.events(), "only the members are listed", page.events)
        page = self.open("?later#events=sent")
        until(lambda: "event tick" in page.events() and "failing" not in page.events(), "only the events are listed", page.events)

    def test_foreign_text_stays_text(self):
        page = self.open()
        until(lambda: HOSTILE in page.names(), "the name is shown as it is", page.text)
        self.shown.cli("event", HOSTILE, HOSTILE)
        until(lambda: f"event {HOSTILE} {HOSTILE}" in page.events(), "the event is shown as it is", page.events)
        self.assertIn(f"note={HOSTILE}", page.row(HOSTILE)["tags"])
        self.assertEqual(page.script("return document.images.length"), 0)
        self.assertNotIn("hit", page.script("return document.title"))
        # Characters at which JavaScript ends a line.
        self.shown.cli("event", "lines", "one\u2028two\u2029three")
        until(lambda: "event lines one two three" in page.events(), "the event is shown", page.events)
        page = self.open("?later")
        until(lambda: "event lines one two three" in page.events(), "a later page has the event", page.events)
        until(lambda: "three (from " in page.events() and ") (here: no handler)" in page.events(), "it has a sender and a result", page.events)
        # The policy stops whatever would get past that.
        markup = "try { document.body.innerHTML = '<img>' } catch (error) { return error.name }"
        self.assertEqual(page.script(markup), "TypeError")

    def test_tags_may_have_any_name(self):
        self.start("odd", "-tag=name=x", "-tag=to-do=a", "-tag=toString=b")
        page = self.open("#sort=-tag:to-do&columns=to-do,name,constructor&group=toString")
        until(lambda: "odd" in page.names(), "the members are listed", page.text)
        self.assertEqual(page.groups(), ["b", "without toString"])
        page.open(self.shown.page + "?2#sort=constructor&columns=name")
        until(lambda: "odd" in page.names(), "the members are listed", page.text)
        self.assertEqual(page.row("odd")["own"], "x")

    def test_a_token_is_asked_for_and_kept(self):
        (FOLDER / "token").write_text("s3cret\n")
        guarded = Agent("guarded", "-http-token-file=token")
        self.addCleanup(guarded.end)
        page = self.open(agent=guarded)
        until(lambda: "requires a token" in page.text(), "the token is asked for", page.text)
        self.assertNotIn("guarded", page.text())
        for wrong in ("wrong", "“s3cret”"):
            page.press(wrong + Keys.ENTER)
            until(lambda: "Wrong token" in page.text(), "a wrong token is refused", page.text)
            page.open(guarded.page)
            until(lambda: "requires a token" in page.text(), "the token is asked for", page.text)
        page.press("s3cret" + Keys.ENTER)
        until(lambda: page.names() == ["guarded"], "the right token opens the page", page.text)
        page.open(guarded.page)
        until(lambda: page.names() == ["guarded"], "the tab keeps it", page.text)

    def test_only_a_refused_entry_is_a_wrong_token(self):
        (FOLDER / "secret").write_text("s3cret\n")
        guarded = Agent("guarded", "-http-token-file=secret")
        self.addCleanup(guarded.end)
        page = self.open(agent=guarded)
        until(lambda: "requires a token" in page.text(), "the token is asked for", page.text)
        page.press("s3cret" + Keys.ENTER)
        until(lambda: page.names() == ["guarded"], "the token opens the page", page.text)

        (FOLDER / "secret").write_text("changed\n")
        guarded.process.send_signal(signal.SIGHUP)
        until(lambda: "requires a token" in page.text(), "the new token is asked for", page.text)
        with self.subTest("nothing was entered"):
            self.assertNotIn("Wrong token", page.text())
            self.assertEqual(page.script("return document.title"), "Fyrd")

        page.press("wrong" + Keys.ENTER)
        until(lambda: "Wrong token" in page.text() and not page.value("#token"), "a wrong token is refused", page.text)
        guarded.end()
        page.press("changed" + Keys.ENTER)
        until(lambda: "This agent does not answer" in page.text(), "the agent is down", page.text)
        self.assertNotIn("Wrong token", page.text())

    def test_a_new_host_counts_members_that_failed_before_it_joined(self):
        old = Agent("old")
        self.addCleanup(old.end)
        dead = Agent("dead", join=old)
        self.addCleanup(dead.end)
        until(lambda: "dead" in old.cli("members").stdout, "it is a member")
        dead.end()
        until(lambda: "dead" in old.cli("members", "-status=failed").stdout, "it has failed")
        new = Agent("new", join=old)
        self.addCleanup(new.end)

        page = self.open(agent=new)
        until(lambda: page.row("dead")["status"] == "failed", "the failure is listed", page.text)
        self.assertEqual((page.count("Failed"), page.script("return document.title")), ("1", "1 failed \u2013 new"))
        self.assertRegex(page.row("dead")["since"], r"^\d+ s")
        new.cli("force-leave", "-prune", "dead")
        until(lambda: page.script("return document.title") == "OK \u2013 new", "it no longer counts", page.text)

    def test_the_page_opens_behind_a_proxy(self):
        Proxy.target = self.shown.page
        proxy = ThreadingHTTPServer(("127.0.0.1", int(PORTS.pop())), Proxy)
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        self.addCleanup(proxy.server_close)
        self.addCleanup(proxy.shutdown)
        page = self.browser
        for address in ("fyrd", "fyrd/"):
            page.open(f"http://127.0.0.1:{proxy.server_port}/{address}")
            until(lambda: "web-10" in page.names(), f"/{address} lists the members", page.text)

    def test_a_foreign_host_name_is_refused(self):
        page = self.browser
        page.open(self.shown.page.replace("127.0.0.1", "a.localhost"))
        until(lambda: "This agent refused the request" in page.text(), "the reason is shown", page.text)
        self.assertNotIn("web-2", page.text())

    def test_a_lost_agent_is_noticed(self):
        agent = self.start("short-lived")
        page = self.open(agent=agent)
        until(lambda: "short-lived" in page.names(), "the members are listed", page.text)
        agent.end()
        until(lambda: "This agent does not answer" in page.text(), "the page says so", page.text)
        self.assertIn("short-lived", page.names(), "the page keeps what it knew")
        self.assertEqual(page.script("return document.body.className"), "lost")

    def test_a_hung_agent_is_not_live_until_it_continues(self):
        agent = Agent("hung")
        self.addCleanup(agent.end)
        page = self.open(agent=agent)
        agent.cli("event", "deploy")
        until(lambda: "event deploy" in page.events(), "the stream is open", page.events)
        agent.process.send_signal(signal.SIGSTOP)
        # As after a member event, a request for the members is pending.
        page.script("wake()")
        until(lambda: page.state() == "No answer", "the page says so", page.text, timeout=12)
        agent.process.send_signal(signal.SIGCONT)
        until(lambda: page.state() == "Live", "the agent is back", page.text)
        self.assertNotIn("does not answer", page.text())

    def test_a_restart_has_its_own_time_and_not_that_of_the_reconnect(self):
        agent = Agent("restarted")
        self.addCleanup(agent.end)
        page = self.open(agent=agent)
        agent.cli("event", "deploy")
        until(lambda: "event deploy" in page.events(), "the stream is open", page.events)

        page.hide()
        agent.end()
        earliest = time.time()
        agent.start()
        until(agent.serves_http, "the agent serves HTTP")
        latest = time.time()
        page.show()

        until(lambda: "This agent was restarted" in page.events(), "the restart is listed", page.events)
        shown = page.event_time("This agent was restarted")
        self.assertTrue(earliest <= shown <= latest, (earliest, shown, latest))

    def test_troubles_of_the_agent_stand_above_all(self):
        (FOLDER / "list.tmpl").write_text("{% for m in alive %}{{ m.name }}{% endfor %}")
        check = {"name": "web", "command": "echo no answer; false", "interval": "1s"}
        (FOLDER / "checks.json").write_text(json.dumps({"checks": [check]}))
        agent = self.start("troubled", "-config-file=checks.json", "-template=list.tmpl:list:false s3cret", "-event-handler=user=false s3cret")
        page = self.open(agent=agent)
        until(lambda: "Template list is failing" in page.text(), "a template fails", page.text)
        until(lambda: "Check web is failing" in page.text(), "a check fails", page.text)
        self.assertIn("exit status 1: no answer", page.text())
        until(lambda: page.row("troubled")["status"] == "unready", "the host is unready", page.text)
        agent.cli("event", "deploy")
        until(lambda: "Event handler user=false is failing" in page.text(), "a handler fails", page.text)
        self.assertNotIn("s3cret", page.text())


class LargeTest(BrowserTest):
    """Clusters that are made up from the forms of a real agent."""

    @classmethod
    def setUpClass(cls):
        agent = Agent("sample", "-snapshot=sample")
        cls.page, cls.headers, cls.sample, cls.this = large_cluster.read(agent.page)
        agent.end()

    def cluster(self, *args, **settings):
        cluster = large_cluster.Cluster(self.sample, self.this, *args, **settings)
        cluster.address = large_cluster.serve(self.page, self.headers, cluster)
        return cluster

    def work_to_list_and_filter(self, cluster):
        """The page's CPU time, in a new tab."""
        page, rows = self.browser, min(len(cluster.members), 500)
        page.renew()
        page.count_work()
        page.open(cluster.address)
        until(lambda: page.script("return document.querySelectorAll('#list tbody tr').length") == rows, f"{rows} are listed")
        page.press("/")
        page.press("db-fra")
        until(lambda: all(name.startswith("db-fra") for name in page.names()), "the filter works", page.names)
        return page.work()

    def test_1000_members_are_usable_and_cost_no_more_per_member_than_50(self):
        small, cluster = (self.cluster(size, sites=list(large_cluster.SITES)) for size in (50, 1000))
        page = self.browser
        # Even CPU time doubles on a busy machine, so only a ratio is stable.
        baseline = self.work_to_list_and_filter(small)
        work = self.work_to_list_and_filter(cluster)
        print(f"CPU time: {baseline:.2f} s for 50 members, {work:.2f} s for 1,000", file=sys.stderr)
        self.assertLess(work / 1000, baseline / 50)
        page.script("document.querySelector('#query').value = ''; change({ q: '' })")
        until(lambda: page.script("return document.querySelectorAll('#list tbody tr').length") == 500, "500 are listed again")
        page.open(f"{cluster.address}?grouped#group=dc")
        until(lambda: len(page.groups()) == 4, "there are four groups", page.groups)
        sizes = page.script("return [...document.querySelectorAll('tr.group small:first-of-type')].map((size) => parseInt(size.innerText))")
        self.assertEqual(sum(sizes), 1000, "groups count members that are not drawn")
        page.open(cluster.address)
        page.tab_to("Show all 1,000 members", most=60)
        page.press(Keys.ENTER)
        until(lambda: len(page.names()) == 1000, "all are listed")

    def test_the_tiles_add_up_and_the_header_shows_encryption_and_profile(self):
        cluster = self.cluster(60)
        page = self.browser
        page.open(cluster.address)
        until(lambda: len(page.names()) == 60, "the members are listed", page.text)
        self.assertEqual([page.count(word) for word in ("Failed", "Unready", "Ready", "Left")], ["3", "3", "52", "2"])
        self.assertIn("not encrypted · local profile", page.text())
        cluster.this["encryption"] = {"keys": 1, "primary": "0", "cipher": "AES-256-GCM", "state": "current"}
        page.open(f"{cluster.address}?ready#status=alive")
        until(lambda: len(page.names()) == 52, "the tile lists the members that it counts", page.text)
        self.assertIn("encrypted (AES-256-GCM)", page.text())

    def test_distances_form_places(self):
        page = self.browser
        page.open(self.cluster(40, in_trouble=False).address)
        until(lambda: "One location, all 40 hosts within 0." in page.text(), "it is one place", page.text)
        page.open(self.cluster(60, sites=["fra", "nyc", "sgp"], in_trouble=False).address)
        until(lambda: page.script("return document.querySelectorAll('#map circle').length") == 3, "places are drawn", page.text)
        table = page.script("return document.querySelector('#map table').innerText").split("\n")
        self.assertEqual(table[0].split(), ["ms", "Hosts", "fra", "nyc", "sgp"])
        self.assertEqual(table[1].split()[:2] + table[1].split()[-2:], ["fra", "30", "80", "163"])

    def test_an_empty_map_does_not_deny_the_round_trips_in_the_list(self):
        cluster = self.cluster(2, in_trouble=False)
        cluster.members[1]["coordinate"]["error"] = 1.5
        page = self.browser
        page.open(cluster.address)
        until(lambda: "stable network coordinates" in page.text(), "the map says what it waits for", page.text)
        self.assertTrue(any(row["rtt"].endswith("ms") for row in page.rows()))

    def test_3000_hosts_that_are_all_far_from_each_other_are_one_place(self):
        cluster = self.cluster(3000, in_trouble=False)
        for member in cluster.members:
            member["coordinate"]["height"] = 0.01
        page = self.browser
        page.open(cluster.address)
        until(lambda: "One location, all 3,000 hosts within 2" in page.text(), "it is one place", page.text)
        page.script("window.compared = 0; const measure = distance; distance = (a, b) => { window.compared += 1; return measure(a, b); }; renderDistances()")
        self.assertLess(page.script("return window.compared"), 300 * 3000)

    def test_an_agent_in_trouble_says_so_first(self):
        cluster = self.cluster(5, in_trouble=False)
        cluster.this["doubts"] = ["no other member is in contact, this host may be isolated"]
        cluster.this["encryption"] = {"keys": 2, "primary": "0", "cipher": "AES-256-GCM", "state": "rotating"}
        cluster.this["snapshot"].update(state="degraded", since=large_cluster.stamp(7300), reason="no space left on device")
        self.browser.open(cluster.address)
        until(lambda: "this host may be isolated" in self.browser.text(), "the doubt is shown", self.browser.text)
        for text in ["A key rotation is unfinished", "The snapshot is not being written for 2 h", "no space left on device"]:
            self.assertIn(text, self.browser.text())
        self.assertIn("fyrd keys rotate FINGERPRINT", self.browser.text())

    def test_a_proxy_does_not_speak_for_a_lost_agent(self):
        cluster = self.cluster(5)
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        cluster.is_lost = True
        until(lambda: "This agent does not answer" in page.text(), "the page says so", page.text)
        until(lambda: cluster.in_vain > 4, "the page has asked the proxy again", lambda: cluster.in_vain)
        self.assertNotIn("Bad Gateway", page.text())
        self.assertEqual(page.script("return document.body.className"), "lost")
        self.assertIn("No answer", page.script("return document.title"))
        cluster.is_lost = False
        until(lambda: "This agent does not answer" not in page.text(), "it is back", page.text)

    def test_a_slow_agent_is_still_shown(self):
        cluster = self.cluster(5)
        cluster.delays["/v1/self"] = 6
        page = self.browser
        page.open(cluster.address)
        until(lambda: page.names() and page.state() == "Live", "the members are listed", page.text)

    def test_a_slow_member_list_does_not_hold_up_the_agents_own_state(self):
        cluster = self.cluster(5)
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        cluster.delays["/v1/members"] = 100
        page.script("wake()")
        cluster.this["checks"] = [{"name": "web", "state": "failing", "since": large_cluster.stamp(1)}]
        until(lambda: "Check web is failing" in page.text(), "the check is shown", page.text)
        self.assertEqual(page.state(), "Live")

    def test_all_stale_data_is_grey_but_not_the_warning_about_it(self):
        cluster = self.cluster(5)
        site = {"name": "fra", "own": True, "members": 5, "ready": 0, "rtt": None, "silent_since": large_cluster.stamp(95)}
        cluster.this["sites"] = {"tag": "dc", "list": [site], "misplaced": []}
        data = ["#about", "#problems li:last-child", "#counts button", "#sites button", "#list", "#log", "#map"]
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        self.assertEqual([part for part in data if page.is_grey(part)], [])

        cluster.is_lost = True
        until(lambda: "This agent does not answer" in page.text(), "the page says so", page.text)
        self.assertEqual([part for part in data if not page.is_grey(part)], [])
        self.assertFalse(page.is_grey("#problems li") or page.is_grey("#state"))

    def test_a_plain_text_error_of_a_proxy_marks_the_data_as_stale(self):
        cluster = self.cluster(5)
        cluster.proxy_error = (503, "text/plain", b"no healthy upstream")
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        cluster.is_lost = True
        until(lambda: cluster.in_vain > 2, "the page has asked the proxy again", lambda: cluster.in_vain)
        self.assertEqual(page.script("return document.body.className"), "lost")
        self.assertIn("This agent does not answer", page.text())

    def test_the_filter_finds_the_words_on_the_screen(self):
        cluster = self.cluster(5, in_trouble=False)
        for member, name in zip(cluster.members, "abcde", strict=True):
            member["name"] = name
        _, b, c, d, e = cluster.members
        b.update(status="failed", ready=False)
        c.update(ready=False, tags={"drain": "disk"})
        d.update(ready=False, tags={"unready": "web"})
        e.update(status="left", ready=False, tags={"status": "spare"})
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        page.press("/")
        for query, names in [
            ("drained", "c"),
            ("failed", "b"),
            ("read", "d"),
            ("status=alive", "a"),
            ("status=ready", "a"),
            ("unready", "cd"),
            ("status=spare", "e"),
            ("status=", "e"),
            ("name=d", "d"),
            ("address=10.0.0.2:*", "b"),
            ("status=failed drained", ""),
        ]:
            page.press(Keys.ESCAPE + query)
            self.assertEqual("".join(sorted(page.names())), names, query)

    def test_a_status_in_the_filter_selects_exactly_the_members_that_have_it(self):
        cluster = self.cluster(5, in_trouble=False)
        a, b, c, d, e = cluster.members
        a.update(name="a", tags={"drain": "no", "backup": "failed"})
        b.update(name="b", ready=False, tags={"drain": "disk", "unready": "web"})
        c.update(name="c", ready=False, tags={"drain": "no", "unready": "keepalived"})
        d.update(name="d", ready=False, status="failed", tags={"drain": "disk", "unready": "web"})
        e.update(name="e", ready=False, tags={"drain": "already left the rack"})
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        page.press("/")
        for query, names in [
            ("drained", "be"),
            ("status=drained", "be"),
            ("Ready", "a"),
            ("alive", "a"),
            ("unready", "bce"),
            ("failed", "d"),
            ("left", ""),
            ("backup=failed", "a"),
            ("already", "e"),
        ]:
            with self.subTest(query):
                page.press(Keys.ESCAPE + query)
                self.assertEqual("".join(sorted(page.names())), names)

    def test_a_drain_without_a_time_has_no_age(self):
        cluster = self.cluster(5, in_trouble=False)
        cluster.members[1].update(ready=False, since=None, tags={"drain": "disk"})
        page = self.browser
        page.open(cluster.address)
        until(page.names, "the members are listed", page.text)
        self.assertNotIn("ago", page.script("return document.querySelector('#counts').innerText"))

    def test_all_tags_can_be_read_at_any_width(self):
        cluster = self.cluster(5, in_trouble=False)
        cluster.members[0]["tags"].update({f"key{number}": "value" * 3 for number in range(8)}, zone="x" * 150 + "END")
        page = self.browser
        for width in (360, 1280):
            page.size(width, 800)
            page.open(f"{cluster.address}?{width}")
            until(page.names, "the members are listed", page.text)
            self.assertLessEqual(page.box("#list", "END")["right"], page.script("return document.querySelector('#members').getBoundingClientRect().right"))
            self.assertFalse(page.script("return [...document.querySelectorAll('td.tags')].some((cell) => cell.scrollWidth > cell.clientWidth)"))

    def cluster_with_long_names(self):
        cluster = self.cluster(10)
        for number, member in enumerate(cluster.members):
            member["name"] = f"ip-10-0-12-{100 + number}.ec2.internal"
        return cluster

    def test_long_names_cut_nothing_off_at_any_width(self):
        cluster = self.cluster_with_long_names()
        cluster.members[1].update(name="ip-10-120-112-102.eu-central-1.compute.internal", addr="[2001:db8:1234:5678:9abc:def0:1234:5678]:7946")
        cluster.members[2]["tags"].update(role="elasticsearch-data", dc="x" * 120)
        site = {"name": "ap-southeast-2a", "own": True, "members": 300, "ready": 299, "rtt": 0.4, "silent_since": None}
        cluster.this["sites"] = {"tag": "zone", "list": [site], "misplaced": []}
        cluster.this["reachability"]["text"] = f"directly at {cluster.members[1]['addr']}"
        cluster.events = cluster.past()
        page = self.browser
        for width in (320, 360, 721, 800, 1000, 1200, 1280):
            page.size(width, 800)
            for number, view in enumerate(["", "group=dc&columns=rack", "show=events"]):
                with self.subTest(width=width, view=view):
                    page.open(f"{cluster.address}?{width}-{number}#{view}")
                    until(lambda: "deploy" in page.events(), "the events are listed", page.text)
                    self.assertLessEqual(page.script("return document.documentElement.scrollWidth"), width)
                    self.assertEqual(page.misfits(), [])

    def test_tags_are_below_the_name_only_while_the_window_is_too_narrow(self):
        page = self.browser
        page.size(1900, 800)
        page.open(self.cluster_with_long_names().address)
        until(page.names, "the members are listed", page.text)

        def are_below():
            return page.box("#list td.tags", "=")["top"] >= page.box("#list td.name", "ip-")["bottom"]

        self.assertFalse(are_below())
        page.size(800, 800)
        until(are_below, "the tags move below the name")
        page.size(1900, 800)
        until(lambda: not are_below(), "the tags return to their column")

    def test_a_member_that_was_unready_does_not_become_so(self):
        cluster = self.cluster(5, in_trouble=False)
        member = cluster.members[3]
        member["tags"].update(drain="disk")
        member.update(ready=False, since=large_cluster.stamp(9000))
        cluster.events = [{"event": "member-update", "members": [member], "time": large_cluster.stamp(60)}]
        self.browser.open(cluster.address)
        until(lambda: member["name"] in self.browser.events(), "the change is an event", self.browser.events)
        self.assertIn(f"{member['name']} changed", self.browser.events())

    def show_events(self, events):
        """Opens a page with these events, which are a second apart, and returns the lines, the oldest first."""
        cluster = self.cluster(5, in_trouble=False)
        start = time.time() - len(events)
        times = (time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(start + number)) for number in range(len(events)))
        cluster.events = [{"event": "user", "name": "deploy", "time": at, **event} for event, at in zip(events, times, strict=True)]
        cluster.events.append({"event": "isolation-over"})
        self.browser.open(cluster.address)
        until(lambda: "no longer isolated" in self.browser.events(), "all events are listed", self.browser.events)
        return self.browser.event_lines()[:0:-1]

    def test_each_event_of_a_burst_shows_its_payload_and_time(self):
        lines = self.show_events([{"payload": "v1"}, {"payload": "v2"}])
        times, _, texts = zip(*(line.partition(" event ") for line in lines), strict=True)
        self.assertEqual(texts, ("deploy v1", "deploy v2"))
        self.assertNotEqual(*times)

    def test_members_that_share_a_line_each_show_their_time_and_reason(self):
        drains = [{"event": "member-update", "members": [{"name": name, "tags": {"drain": reason}}]} for name, reason in [("a", "disk"), ("b", "fan")]]
        self.assertRegex(self.show_events(drains)[0], r"2 members drained$")
        self.browser.script("document.querySelector('#log summary').click()")
        self.assertRegex(self.browser.event_lines()[1], r":(\d\d) a drained: disk .*:(?!\1)\d\d b drained: fan$")

    def test_missed_events_do_not_get_the_time_of_the_reconnect(self):
        self.assertEqual(self.show_events([{"event": "lost", "events": 7, "time": None}]), ["7 events missed"])

    def test_times_get_their_date_after_midnight(self):
        cluster = self.cluster(5, in_trouble=False)
        noon = time.mktime((2030, 3, 14, 12, 0, 0, 0, 0, -1))
        cluster.clock_offset = noon - time.time()
        at = large_cluster.stamp(-cluster.clock_offset)
        cluster.members[1].update(name="down", status="failed", ready=False, since=at)
        cluster.this["checks"] = [{"name": "web", "state": "failing", "since": at}]
        failures = [{"name": name, "tags": {}} for name in "ab"]
        cluster.events = [{"event": "user", "name": "deploy", "time": at}, {"event": "member-failed", "members": failures, "time": at}]
        page = self.browser
        page.open(f"{cluster.address}#events=members")
        until(lambda: "b failed" in page.events(), "the events are listed", page.events)
        self.assertNotIn("14 Mar", page.text() + page.events())

        cluster.clock_offset += 13 * 3600
        until(lambda: page.events().count("14 Mar") == 3, "the line and both of its members have a date", page.events)
        self.assertIn("since 14 Mar", page.text())
        self.assertIn("14 Mar", page.row("down")["since"])
        page.script("change({ events: 'sent' })")
        self.assertRegex(page.events(), r"^14 Mar .*event deploy")

    def test_a_long_payload_is_shown_whole(self):
        payload = "x" * 400 + "END"
        self.assertIn(payload, self.show_events([{"payload": payload}])[0])

    def test_a_binary_payload_shows_its_size_and_bytes(self):
        lines = self.show_events([{"payload_base64": "/w=="}, {"payload_base64": "/wA="}])
        self.assertEqual([line.partition("deploy ")[2] for line in lines], ["(1 byte, binary) ff", "(2 bytes, binary) ff 00"])

    def test_right_to_left_text_keeps_its_place(self):
        hebrew = "\u05e9\u05dc\u05d5\u05dd"
        self.show_events([{"name": hebrew, "payload": "123"}, {"name": "\u2069\u202ename", "payload": "456"}])
        for name, payload in [(hebrew, "123"), ("name", "456")]:
            self.assertLess(self.browser.box("#log", name)["right"], self.browser.box("#log", payload)["left"], name)

    def test_the_list_keeps_1024_sent_events_besides_those_of_members(self):
        failure = {"event": "member-failed", "members": [{"name": "a", "tags": {}}]}
        lines = self.show_events([failure, *({"name": f"n{number}", "payload": ""} for number in range(1030))])
        self.assertEqual(len(lines), 1 + 1024)
        self.assertRegex(" ".join(lines[:2]), r"a failed .* event n6$")

    def test_sites_are_counted_and_a_silent_one_is_named_once(self):
        cluster = self.cluster(60, sites=["fra", "nyc"], in_trouble=False)
        site = {"own": False, "members": 30, "ready": 30, "rtt": 80.1, "silent_since": None}
        silent = {**site, "name": "nyc", "ready": 0, "rtt": None, "silent_since": large_cluster.stamp(95)}
        odd = cluster.members[1]["name"]
        cluster.this["sites"] = {"tag": "dc", "list": [{**site, "name": "fra"}, silent], "misplaced": [odd]}
        cluster.this["sites"]["dead_links"] = [{"site": "fra", "relay": "hub", "since": large_cluster.stamp(95)}]
        for member in cluster.members:
            if member["tags"]["dc"] == "nyc":
                member.update(status="failed", ready=False, since=large_cluster.stamp(95))
        page = self.browser
        page.open(cluster.address)
        until(lambda: "Site nyc is silent: all 30 of its members have failed for 1 min" in page.text(), "the site is named", page.text)
        self.assertIn("nyc silent", page.titles()[0])
        self.assertIn(f"{odd} is far from the other hosts in its site. Check its dc tag.", page.text())
        self.assertIn("The link to site fra is down: its hosts answer only through relays such as hub", page.text())
        page.tab_to("fra 30 of 30 ready · 80 ms")
        page.press(Keys.ENTER)
        until(lambda: page.names() and all("fra" in name for name in page.names()), "only this site is listed", page.names)

    def test_a_site_whose_members_failed_before_the_join_is_counted(self):
        cluster = self.cluster(6, sites=["fra", "nyc"], in_trouble=False)
        own = {"name": "fra", "own": False, "members": 3, "ready": 3, "rtt": None, "silent_since": None}
        cluster.this["sites"] = {"tag": "dc", "list": [own], "misplaced": []}
        for member in cluster.members:
            if member["tags"]["dc"] == "nyc":
                member.update(status="failed", ready=False)
        page = self.browser
        page.open(cluster.address)
        until(lambda: "nyc 0 of 1 ready" in page.text(), "the site has a button", page.text)

    def test_a_payload_of_many_lines_leaves_room_for_other_events(self):
        self.show_events([{"payload": "line\n" * 300}])
        self.assertLess(self.browser.script("return document.querySelector('#events li').offsetHeight"), 400)

    def test_checks_that_fail_are_shown(self):
        cluster = self.cluster(5, in_trouble=False)
        check = {"name": "web", "state": "failing", "since": large_cluster.stamp(95), "seconds": 0.1, "first_line": "a", "last_line": "refused"}
        cluster.this["checks"] = [check, {**check, "name": "disk", "state": "passing"}]
        self.browser.open(cluster.address)
        until(lambda: "Check web is failing for 1 min" in self.browser.text(), "the check is shown", self.browser.text)
        self.assertIn("refused", self.browser.text())
        self.assertNotIn("disk", self.browser.text())

    def test_a_hidden_tab_has_no_stream(self):
        cluster = self.cluster(5)
        page = self.browser
        page.open(cluster.address)
        until(lambda: cluster.streams == 1, "there is one stream", lambda: cluster.streams)
        until(lambda: "failed" in page.titles()[0], "the tab is named after the state", page.titles)
        page.hide()
        until(lambda: cluster.streams == 0, "it ends when the tab is hidden", lambda: cluster.streams)
        self.assertIn(cluster.this["member"]["name"], page.titles(), "a hidden tab is named after its agent")
        page.show()
        until(lambda: cluster.streams == 1, "it returns with the tab", lambda: cluster.streams)

    def test_narrow_pages_do_not_scroll_sideways(self):
        cluster = self.cluster(60, sites=list(large_cluster.SITES))
        for member in cluster.members[::3]:
            member["name"] += ".eu-west-1.compute.internal"
            member["tags"]["role"] = "elasticsearch-data"
        for width in (360, 900, 1200, 1400):
            for show in ("", "#show=events", "#show=distances"):
                self.browser.size(width, 800)
                self.browser.open(f"{cluster.address}?{width}{show}")
                until(self.browser.names, "members are listed")
                until(lambda: self.browser.script("return document.querySelector('#map table')"), "the distances are there")
                wide = self.browser.script("return document.documentElement.scrollWidth")
                self.assertLessEqual(wide, width, show)
                covered = self.browser.script("const list = document.querySelector('#members'); return list.scrollWidth - list.clientWidth")
                self.assertLessEqual(covered, 0, f"the members cover the events at {width}")


if __name__ == "__main__":
    PROGRAM, FOLDER, PORTS = sys.argv[1], Path(sys.argv[2]), sys.argv[3].split(",")
    unittest.main(argv=[sys.argv[0], *sys.argv[4:]], verbosity=2)
