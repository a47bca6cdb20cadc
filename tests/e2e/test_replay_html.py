"""`exo replay --html` pages for upstream exo recordings, rendered in a real browser."""

import os
import shutil
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from exo_cli.ui import replay_timeline
from tests.e2e.browser import CTRL, PROGRAM, QUIET, SHIFT, Browser

RECORDINGS = Path(__file__).parents[1] / "data" / "recordings"
STALE = "runner-795e8229451abd81"
TICKS = "[...document.querySelectorAll('#axis text')].map((tick) => tick.textContent)"
DETAIL = "document.querySelector('#detail').textContent"
FOCUSED = "[document.activeElement.parentNode.dataset.lane, document.activeElement.dataset.begin]"


class Drawn(HTMLParser):
    """The lanes, spans and findings parsed from a rendered page, in document order."""

    def __init__(self, text):
        super().__init__()
        self.lanes, self.findings, self.images, self.marks = {}, [], 0, 0
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if "data-lane" in attributes:
            self.lanes[attributes["data-lane"]] = (attributes["data-sort"], [])
        elif "data-begin" in attributes or "data-refused" in attributes:
            self.lanes[next(reversed(self.lanes))][1].append(attributes)
        elif "data-finding" in attributes:
            self.findings.append(attributes["data-finding"])
        self.images += tag == "img"
        self.marks += "data-refused" in attributes

    def get_lane_ids(self, kind):
        return sorted(name for name, (lane_kind, _) in self.lanes.items() if lane_kind == kind)

    def get_stale_spans(self):
        return {
            (name, span["data-stale"], span["data-status"], int(span["data-begin"]), int(span["data-end"]))
            for name, (_, spans) in self.lanes.items()
            for span in spans
            if "data-stale" in span
        }


@pytest.fixture
def browser_folder(tmp_path):
    """Browser profile directory. Skips without Chromium, or fails if EXO_TEST_NEED_ALL is set."""
    if shutil.which(PROGRAM) is None:
        (pytest.fail if os.environ.get("EXO_TEST_NEED_ALL") else pytest.skip)(f"needs {PROGRAM}")
    return tmp_path / "browser"


@pytest.fixture
def browse(browser_folder):
    """Return a function that renders a page in Chromium and parses the DOM."""

    def draw(page):
        flags = [f"--user-data-dir={browser_folder}", "--virtual-time-budget=3000", "--dump-dom"]
        result = subprocess.run(
            [PROGRAM, *QUIET, *flags, page.as_uri()], capture_output=True, text=True, timeout=90, check=True
        )
        return Drawn(result.stdout)

    return draw


@pytest.fixture
def written(tmp_path):
    """Return a function that runs `exo replay --html` on a log."""

    def write(log):
        page, exo = tmp_path / "page.html", Path(sys.executable).with_name("exo")
        subprocess.run([exo, "replay", log, "--html", page], check=True, capture_output=True, timeout=60)
        return page

    return write


@pytest.fixture
def driven(browser_folder):
    """Return a function that opens a page in an interactive browser session."""
    browsers = []

    def drive(page):
        browsers.append(Browser(browser_folder, page.as_uri()))
        return browsers[-1]

    yield drive
    for browser in browsers:
        browser.close()


@pytest.mark.system
def test_lost_node_is_rendered_with_stale_runner(browse, written):
    timeline = browse(written(RECORDINGS / "node-lost.bin.zst"))
    assert len(timeline.get_lane_ids("node")) == 3
    assert timeline.get_lane_ids("instance") == ["instance-b394fb36bb2d420f", "instance-d70820fe119a72d1"]
    others = ["runner-a5aa3c814f426dcb", "runner-f1d69ed617f5e837"]
    assert timeline.get_lane_ids("runner") == [STALE, *others]
    order = list(timeline.lanes)
    assert order[3:] == ["instance-d70820fe119a72d1", STALE, others[1], "instance-b394fb36bb2d420f", others[0]]
    # The node is lost at record 96, and the late status arrives at record 101.
    assert timeline.get_stale_spans() == {
        (STALE, "stale_runner", "Running", 96, 101),
        (STALE, "stale_runner", "Ready", 101, 113),
    }
    assert timeline.findings == ["stale_runner", "orphan_task", "ghost_download"]


@pytest.mark.system
@pytest.mark.parametrize(
    ("log", "stale"),
    [
        ("clean.bin", set()),
        ("late-status.bin", {("runner-8ca8181166d22876", "stale_runner", "Idle", 46, 50)}),
        ("stale-after-crash.bin", {("runner-2217beaddbc496cb", "stale_runner", "Failed", 74, 97)}),
    ],
)
def test_only_stale_spans_are_marked(browse, written, log, stale):
    timeline = browse(written(RECORDINGS / log))
    assert timeline.lanes
    assert timeline.get_stale_spans() == stale
    assert len(timeline.findings) == len(stale)


@pytest.mark.system
def test_html_in_names_is_escaped(browse, tmp_path):
    name = "</script><img src=x onerror=document.title=1>"
    row = {"index": 0, "type": name, "what": name, "by": name, "client": name, "cause": None}
    times = {"from_at": name, "to_at": None, "first_at": name, "last_at": name}
    finding = {"kind": name, "id": name, "since_index": 0, "until_index": None, "why": name, "remedy": name}
    span = {
        "status": name,
        "from_index": 0,
        "to_index": None,
        "row": row,
        "error": name,
        "findings": [finding],
        **times,
    }
    lane = {"sort": "node", "id": name, "of": name, "spans": [span], "refused": [{"index": 0, "why": name}]}
    page = tmp_path / "page.html"
    lanes = {"first_index": 0, "last_index": 9, "left_out": 1, **times, "lanes": [lane]}
    page.write_text(replay_timeline.render_html_timeline(name, lanes, [finding]))
    timeline = browse(page)
    assert (timeline.images, timeline.marks) == (0, 1)
    assert timeline.get_lane_ids("node") == timeline.findings == [name]
    assert timeline.get_stale_spans() == {(name, name, name, 0, 10)}


@pytest.mark.system
def test_mouse_and_keyboard_select_spans_and_zoom(driven, written):
    page = driven(written(RECORDINGS / "node-lost.bin.zst"))
    full_ticks = page.run(TICKS)
    assert full_ticks[0] == "0"
    page.point(f"[data-lane='{STALE}'] [data-status='Loading']")
    assert "start eventrecord 41, RunnerStatusUpdated" in page.run(DETAIL)
    page.click("#findings a")
    assert page.run(FOCUSED) == [STALE, "96"]
    details = [
        "and no RunnerShutdown followed",
        "remedy",
        "restart every node: no API request can remove it",
        "check",
        "curl",
    ]
    assert "".join(details) in page.run(DETAIL)
    page.press("ArrowRight")
    assert page.run(FOCUSED) == [STALE, "101"]
    page.press("ArrowUp")
    assert page.run(FOCUSED) == ["instance-d70820fe119a72d1", "15"]
    page.press("+")
    zoomed_ticks = page.run(TICKS)
    assert zoomed_ticks != full_ticks
    page.press("ArrowLeft", SHIFT)
    assert page.run(TICKS) != zoomed_ticks
    page.press("0")
    assert page.run(TICKS) == full_ticks
    page.point("#lanes", "mouseWheel", deltaX=0, deltaY=-200, modifiers=CTRL)
    assert page.run(TICKS) != full_ticks
    page.click("#all")
    assert page.run(TICKS) == full_ticks
    assert page.problems == []


@pytest.mark.system
def test_content_security_policy_blocks_injected_content(driven, written):
    file = written(RECORDINGS / "clean.bin")
    text = file.read_text()
    file.write_text(
        text.replace("</body>", "<script>document.body.id = 'ran'</script><img src='http://[::1]/x'></body>")
    )
    page = driven(file)
    assert page.run("document.body.id") == ""
    assert page.run("document.querySelectorAll('[data-sort=node]').length") == 2
    violations = [entry["entry"]["text"] for entry in page.problems if isinstance(entry, dict)]
    assert len(violations) == 2
    assert all("Content Security Policy" in entry for entry in violations)
