"""A browser without a window, and what the tests read of the page."""

import base64
import struct
import time
import zlib

from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys

PATIENCE = 30

ROWS = """return [...document.querySelectorAll('#list tbody tr:not(.group)')].map((row) =>
    Object.fromEntries([...row.cells].map((cell) => [cell.className.split(' ')[0], cell.innerText.trim()])))"""

# What has the focus, by what a reader hears of it.
FOCUS = """const at = document.activeElement;
    if (at === document.body) return null;
    const name = at.labels?.length ? at.labels[0].innerText : at.innerText;
    const style = getComputedStyle(at);
    return [(at.id && at.tagName === 'SELECT' ? at.id : name || at.id).trim(), style.outlineStyle !== 'none' && style.outlineWidth !== '0px']"""

EVENT_TIME = """const line = [...document.querySelectorAll('#log li')].find((line) => line.textContent.includes(arguments[0]));
    return Date.parse(line.querySelector('time').dateTime) / 1000"""

# The texts that extend beyond their cell, button, section or the window, and the cells that are only a few letters wide.
MISFITS = """const boxes = document.querySelectorAll('header, #problems li, #counts span, #sites button, #list td, #list th, #log li');
    const fits = (box) => {
        const right = (box.closest('section') || document.documentElement).getBoundingClientRect().right;
        const spills = box.scrollWidth > box.clientWidth + 1 || box.scrollHeight > box.clientHeight + 1;
        const isSqueezed = box.textContent.length > 12 && box.clientWidth < 50;
        return box.getBoundingClientRect().right <= right + 1 && !spills && !isSqueezed;
    };
    return [...boxes].filter((box) => box.offsetParent && !fits(box)).map((box) => box.textContent)"""

IS_GREY = """const isGrey = (at) => Boolean(at) && (getComputedStyle(at).filter.includes('grayscale') || isGrey(at.parentElement));
    return isGrey(document.querySelector(arguments[0]))"""

BOX = """const [selector, text] = arguments;
    const walker = document.createTreeWalker(document.querySelector(selector), NodeFilter.SHOW_TEXT);
    while (walker.nextNode()) {
        const start = walker.currentNode.data.indexOf(text);
        if (start < 0) continue;
        const range = new Range();
        range.setStart(walker.currentNode, start);
        range.setEnd(walker.currentNode, start + text.length);
        return range.getBoundingClientRect().toJSON();
    }"""


def until(probe, what, state=None, timeout=PATIENCE):
    """Waits for what `probe` gives to be true. `state` tells how it is instead."""
    end = time.monotonic() + timeout
    while True:
        found = probe()
        if found:
            return found
        if time.monotonic() > end:
            raise AssertionError(f"not within {timeout} s: {what}\n{state() if state else ''}")
        time.sleep(0.02)


class Browser:
    def __init__(self):
        options = webdriver.ChromeOptions()
        # A sandbox cannot be had as root; the pages are those of this test.
        for flag in ["headless=new", "no-sandbox", "disable-gpu", "disable-dev-shm-usage", "hide-scrollbars", "window-size=1280,900"]:
            options.add_argument(f"--{flag}")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        service = webdriver.chrome.service.Service("/usr/bin/chromedriver")
        self.driver = webdriver.Chrome(service=service, options=options)

    def close(self):
        self.driver.quit()

    def renew(self):
        """Leaves only a new tab, which has forgotten all. Violations of the page's policy are errors."""
        said = [entry["message"] for entry in self.driver.get_log("browser")]
        old = self.driver.window_handles
        self.driver.switch_to.new_window("tab")
        new = self.driver.current_window_handle
        for tab in old:
            self.driver.switch_to.window(tab)
            self.driver.close()
        self.driver.switch_to.window(new)
        violations = [message for message in said if "Content Security Policy" in message and "TrustedHTML" not in message]
        assert not violations, violations

    def open(self, address):
        self.driver.get(address)

    def script(self, text, *args):
        return self.driver.execute_script(text, *args)

    def address(self):
        return self.driver.current_url

    def size(self, width, height, is_dark=False):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def count_work(self):
        self.driver.execute_cdp_cmd("Performance.enable", {"timeDomain": "threadTicks"})

    def work(self):
        """For how many seconds the page has computed since `count_work`."""
        metrics = self.driver.execute_cdp_cmd("Performance.getMetrics", {})["metrics"]
        return next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")

    def hide(self):
        """Opens another tab in front."""
        self.tab = self.driver.current_window_handle
        self.driver.switch_to.new_window("tab")

    def show(self):
        self.driver.close()
        self.driver.switch_to.window(self.tab)

    def titles(self):
        """The names of all tabs."""
        targets = self.driver.execute_cdp_cmd("Target.getTargets", {})["targetInfos"]
        return [target["title"] for target in targets if target["type"] == "page"]

    def press(self, keys):
        ActionChains(self.driver).send_keys(keys).perform()

    def tab_to(self, name, most=40):
        """Moves the focus by the keyboard, and checks that it can be seen."""
        seen = []
        for _ in range(most):
            self.press(Keys.TAB)
            focus = self.script(FOCUS)
            seen.append(focus)
            if focus and name in focus[0].split("\n"):
                assert focus[1], f"the focus on {name} cannot be seen"
                return
        raise AssertionError(f"the keyboard does not reach {name}: {seen}")

    def text(self):
        return self.script("return document.body.innerText")

    def value(self, selector):
        return self.script("return document.querySelector(arguments[0]).value", selector)

    def rows(self):
        return self.script(ROWS)

    def names(self):
        return [row["name"] for row in self.rows()]

    def row(self, name):
        """The cells of a member by their kinds; empty texts for a member that is not listed."""
        empty = dict.fromkeys(["status", "since", "name", "role", "address", "rtt", "own", "tags"], "")
        return next((row for row in self.rows() if row["name"] == name), empty)

    def groups(self):
        return self.script("return [...document.querySelectorAll('tr.group th')].map((cell) => cell.firstChild.data)")

    def count(self, word):
        """The number on the button with this word."""
        text = "return [...document.querySelectorAll('#counts button')].find((button) => button.innerText.includes(arguments[0])).querySelector('b').innerText"
        return self.script(text, word)

    def event_lines(self):
        """The visible text of each line of the event list, the newest first."""
        return self.script("return [...document.querySelectorAll('#log li')].map((line) => line.innerText.replace(/\\s+/g, ' ').trim())")

    def event_time(self, text):
        """The time of the newest event with this text, in seconds since 1970."""
        return self.script(EVENT_TIME, text)

    def misfits(self):
        return self.script(MISFITS)

    def state(self):
        """The state of the connection to the agent, such as `Live`."""
        return self.script("return document.querySelector('#state').textContent")

    def is_grey(self, selector):
        return self.script(IS_GREY, selector)

    def box(self, selector, text):
        """The rectangle in which this text is drawn."""
        return self.script(BOX, selector, text)

    def events(self):
        return self.script("return document.querySelector('#log').textContent.replace(/\\s+/g, ' ')")


# The colours of a picture as indices into a palette of the most frequent ones.
INDICES = """const [data, done] = arguments;
    (async () => {
        const bytes = Uint8Array.from(atob(data), (c) => c.charCodeAt(0));
        const image = await createImageBitmap(new Blob([bytes], { type: 'image/png' }));
        const context = new OffscreenCanvas(image.width, image.height).getContext('2d');
        context.drawImage(image, 0, 0);
        const pixels = new Uint32Array(context.getImageData(0, 0, image.width, image.height).data.buffer);
        const counts = new Map();
        for (const pixel of pixels) counts.set(pixel, (counts.get(pixel) || 0) + 1);
        const parts = (pixel) => [pixel & 255, pixel >> 8 & 255, pixel >> 16 & 255];
        const palette = [...counts].sort((a, b) => b[1] - a[1]).slice(0, 256).map(([pixel]) => parts(pixel));
        const places = new Map();
        for (const pixel of counts.keys()) {
            const distances = palette.map((other) => Math.hypot(...parts(pixel).map((part, i) => part - other[i])));
            places.set(pixel, distances.indexOf(Math.min(...distances)));
        }
        let text = '';
        for (const pixel of pixels) text += String.fromCharCode(places.get(pixel));
        done([image.width, image.height, palette.flat(), btoa(text)]);
    })()"""


def write_png(browser, path):
    """Writes what the browser shows as a small PNG with a palette, and returns its size."""
    picture = browser.driver.get_screenshot_as_base64()
    browser.open("about:blank")
    width, height, palette, indices = browser.driver.execute_async_script(INDICES, picture)
    indices = base64.b64decode(indices)
    lines = b"".join(b"\0" + indices[start : start + width] for start in range(0, len(indices), width))

    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = struct.pack(">IIBBBBB", width, height, 8, 3, 0, 0, 0)
    parts = [chunk(b"IHDR", header), chunk(b"PLTE", bytes(palette)), chunk(b"IDAT", zlib.compress(lines, 9)), chunk(b"IEND", b"")]
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(parts))
    return path.stat().st_size
