"""`exo replay --html` pages for upstream exo recordings, rendered in a real browser."""

import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from bench.synthetic_logs import write_segments
from exo_cli.ui import replay_timeline
from tests.commands.replay.test_incidents import FAILOVER
from tests.e2e.browser import CTRL, HEADLESS_FLAGS, PROGRAM, SHIFT, Browser
from tests.support.system_requirements import require_programs

RECORDINGS = Path(__file__).parents[1] / "data" / "recordings"
STALE_RUNNER = "runner-795e8229451abd81"
TICKS = "[...document.querySelectorAll('#axis text')].map((tick) => tick.textContent)"
DETAIL = "document.querySelector('#detail').textContent"
FOCUSED = "[document.activeElement.parentNode.dataset.lane, document.activeElement.dataset.begin]"


class RenderedTimeline(HTMLParser):
    """The lanes, spans and findings parsed from a rendered page, in document order."""

    def __init__(self, text):
        super().__init__()
        self.lanes, self.findings, self.images, self.rejection_marks = {}, [], 0, 0
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if "data-lane" in attributes:
            self.lanes[attributes["data-lane"]] = (attributes["data-type"], [])
        elif "data-begin" in attributes or "data-refused" in attributes:
            self.lanes[next(reversed(self.lanes))][1].append(attributes)
        elif "data-finding" in attributes:
            self.findings.append(attributes["data-finding"])
        self.images += tag == "img"
        self.rejection_marks += "data-refused" in attributes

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
def profile_dir(tmp_path):
    """Browser profile directory. Skips without Chromium, or fails if EXO_TEST_NEED_ALL is set."""
    require_programs(PROGRAM)
    return tmp_path / "browser"


@pytest.fixture
def render_page(profile_dir):
    """Return a function that renders a page in Chromium and parses the DOM."""

    def render(page):
        flags = [f"--user-data-dir={profile_dir}", "--virtual-time-budget=3000", "--dump-dom"]
        result = subprocess.run(
            [PROGRAM, *HEADLESS_FLAGS, *flags, page.as_uri()], capture_output=True, text=True, timeout=90, check=True
        )
        return RenderedTimeline(result.stdout)

    return render


@pytest.fixture
def export_html(tmp_path):
    """Return a function that runs `exo replay --html` on a log."""

    def write(log):
        page, exo = tmp_path / "page.html", Path(sys.executable).with_name("exo")
        subprocess.run([exo, "replay", log, "--html", page], check=True, capture_output=True, timeout=60)
        return page

    return write


@pytest.fixture
def open_page(profile_dir):
    """Return a function that opens a page in an interactive browser session."""
    browsers = []

    def launch(page):
        browsers.append(Browser(profile_dir, page.as_uri()))
        return browsers[-1]

    yield launch
    for browser in browsers:
        browser.close()


@pytest.mark.system
def test_lost_node_is_rendered_with_stale_runner(render_page, export_html):
    timeline = render_page(export_html(RECORDINGS / "node-lost.bin.zst"))
    assert len(timeline.get_lane_ids("node")) == 3
    assert timeline.get_lane_ids("instance") == ["instance-b394fb36bb2d420f", "instance-d70820fe119a72d1"]
    others = ["runner-a5aa3c814f426dcb", "runner-f1d69ed617f5e837"]
    assert timeline.get_lane_ids("runner") == [STALE_RUNNER, *others]
    order = list(timeline.lanes)
    assert order[3:] == ["instance-d70820fe119a72d1", STALE_RUNNER, others[1], "instance-b394fb36bb2d420f", others[0]]
    # The node is lost at record 96, and the late status arrives at record 101.
    assert timeline.get_stale_spans() == {
        (STALE_RUNNER, "stale_runner", "Running", 96, 101),
        (STALE_RUNNER, "stale_runner", "Ready", 101, 113),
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
def test_only_stale_spans_are_marked(render_page, export_html, log, stale):
    timeline = render_page(export_html(RECORDINGS / log))
    assert timeline.lanes
    assert timeline.get_stale_spans() == stale
    assert len(timeline.findings) == len(stale)


@pytest.mark.system
def test_html_in_names_is_escaped(render_page, tmp_path):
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
    lane = {
        "entity_type": "node",
        "id": name,
        "instance_id": name,
        "spans": [span],
        "rejections": [{"index": 0, "why": name}],
    }
    page = tmp_path / "page.html"
    lanes = {"first_index": 0, "last_index": 9, "spans_omitted": 1, **times, "lanes": [lane]}
    diagnosis = {"findings": [finding], "incidents": [], "incidents_omitted": 0}
    page.write_text(replay_timeline.render_html_timeline(name, lanes | diagnosis))
    timeline = render_page(page)
    assert (timeline.images, timeline.rejection_marks) == (0, 1)
    assert timeline.get_lane_ids("node") == timeline.findings == [name]
    assert timeline.get_stale_spans() == {(name, name, name, 0, 10)}


@pytest.mark.system
def test_mouse_and_keyboard_select_spans_and_zoom(open_page, export_html):
    page = open_page(export_html(RECORDINGS / "node-lost.bin.zst"))
    full_ticks = page.evaluate(TICKS)
    assert full_ticks[0] == "0"
    page.evaluate("document.querySelector('#findings').scrollIntoView()")
    page.send_mouse_event(f"[data-lane='{STALE_RUNNER}'] [data-status='Loading']")
    assert "start eventrecord 41, RunnerStatusUpdated" in page.evaluate(DETAIL)
    page.click("#findings a")
    assert page.evaluate(FOCUSED) == [STALE_RUNNER, "96"]
    details = [
        "and no RunnerShutdown followed",
        "remedy",
        "restart every node: no API request can remove it",
        "check",
        "curl",
    ]
    assert "".join(details) in page.evaluate(DETAIL)
    page.press("ArrowRight")
    assert page.evaluate(FOCUSED) == [STALE_RUNNER, "101"]
    page.press("ArrowUp")
    assert page.evaluate(FOCUSED) == ["instance-d70820fe119a72d1", "15"]
    page.press("+")
    zoomed_ticks = page.evaluate(TICKS)
    assert zoomed_ticks != full_ticks
    page.press("ArrowLeft", SHIFT)
    assert page.evaluate(TICKS) != zoomed_ticks
    page.press("0")
    assert page.evaluate(TICKS) == full_ticks
    page.send_mouse_event("#lanes", "mouseWheel", deltaX=0, deltaY=-200, modifiers=CTRL)
    assert page.evaluate(TICKS) != full_ticks
    page.click("#all")
    assert page.evaluate(TICKS) == full_ticks
    assert page.problems == []


@pytest.mark.system
def test_incident_is_marked_on_a_local_time_axis_with_named_lanes(open_page, export_html, tmp_path, monkeypatch):
    file = export_html(write_segments(tmp_path / "log", FAILOVER))
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    page = open_page(file)
    assert " 05:30:00 GMT+5:30 to " in page.evaluate("document.querySelector('#summary').textContent")
    assert page.evaluate("document.querySelector('h2').textContent") == "1 incident, none ongoing"
    names = page.evaluate("[...document.querySelectorAll('#names title')].map((name) => name.textContent)")
    assert {"node lost", "laptop.local n-b", "qwen3-4b i-new", "mini i-new-1"} <= set(names)
    assert {tick[:6] for tick in page.evaluate(TICKS)} == {"05:30:"}
    page.click("#scale")
    assert page.evaluate(TICKS)[0] == "0"
    page.click("#incidents a")
    assert page.evaluate("document.activeElement.dataset.outcome") == "recovered"
    assert "recovered after 1.6 s" in page.evaluate(DETAIL)
    assert page.problems == []


@pytest.mark.system
def test_content_security_policy_blocks_injected_content(open_page, export_html):
    file = export_html(RECORDINGS / "clean.bin")
    text = file.read_text()
    file.write_text(
        text.replace("</body>", "<script>document.body.id = 'ran'</script><img src='http://[::1]/x'></body>")
    )
    page = open_page(file)
    assert page.evaluate("document.body.id") == ""
    assert page.evaluate("document.querySelectorAll('[data-type=node]').length") == 2
    violations = [entry["entry"]["text"] for entry in page.problems if isinstance(entry, dict)]
    assert len(violations) == 2
    assert all("Content Security Policy" in entry for entry in violations)
