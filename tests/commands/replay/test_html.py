"""Tests for `exo replay --html`: escaping, Content Security Policy and overwrite protection."""

import base64
import errno
import hashlib
import json
import os
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path

import pytest

from exo_cli.ui.console import sanitize
from exo_cli.ui.replay_timeline import PAGE_MARKER, render_html_timeline
from tests.commands.replay.test_report import CLEAN, LOST, STALE
from tests.commands.replay.test_timeline import make_lane, make_span, make_timeline

HOSTILE = [
    "</script><img src=x onerror=alert(1)>",
    "<!--<script>",
    "\"'`&quot;&lt;",
    "a\u2028b\u2029c",
    "\u202eabc\u200f\x00\x1b[2J",
    "\ud800",
    "$title${data}$$",
    "]]>",
]


class ParsedPage(HTMLParser):
    """The elements of an HTML page and their text content."""

    def __init__(self, text):
        super().__init__(convert_charrefs=True)
        self.elements, self.texts, self._open_tag = [], [], ""
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attrs):
        self.elements.append((tag, dict(attrs)))
        self._open_tag = tag
        self.texts.append((tag, ""))

    def handle_endtag(self, tag):
        self._open_tag = ""

    def handle_data(self, data):
        if self._open_tag:
            self.texts[-1] = (self._open_tag, self.texts[-1][1] + data)

    def find_all(self, tag):
        return [attrs for name, attrs in self.elements if name == tag]

    def text(self, tag):
        return [text for name, text in self.texts if name == tag]


def make_page(name="a log", reason="w", lane="r", error=None):
    row = {"index": 0, "type": "T", "what": reason, "by": reason, "client": reason, "cause": None}
    span = {**make_span("Ready", 0), "from_at": None, "to_at": None, "row": row, "error": error or reason}
    finding = {"kind": "k", "id": lane, "since_index": 1, "until_index": None, "why": reason, "remedy": reason}
    span["findings"] = [finding]
    return render_html_timeline(
        name, make_timeline(make_lane(span, name=lane, parent=lane, rejected=[1]), findings=[finding])
    )


BASELINE_TAGS = [tag for tag, _ in ParsedPage(make_page()).elements]


@pytest.mark.parametrize("text", HOSTILE, ids=ascii)
def test_hostile_log_text_cannot_inject_markup(text):
    html = make_page(name=text, reason=text, lane=text)
    html.encode("ascii")
    parsed = ParsedPage(html)
    assert [tag for tag, _ in parsed.elements] == BASELINE_TAGS
    assert [attrs.get("type") for attrs in parsed.find_all("script")] == ["application/json", None]
    data, script = parsed.text("script")
    assert script == ParsedPage(make_page()).text("script")[1]
    [lane] = json.loads(data)["lanes"]
    assert lane["id"] == lane["instance_id"] == lane["spans"][0]["row"]["what"] == sanitize(text)
    assert parsed.text("title")[0] == parsed.text("h1")[0] == f"exo replay: {sanitize(text)}"


def test_html_attributes_contain_no_log_data():
    attributes = [attrs for tag, attrs in ParsedPage(make_page(*HOSTILE[:3])).elements]
    assert attributes == [attrs for tag, attrs in ParsedPage(make_page()).elements]


def test_csp_allows_only_the_inline_script_and_style():
    parsed = ParsedPage(make_page())
    [policy] = [meta["content"] for meta in parsed.find_all("meta") if "http-equiv" in meta]
    directives = dict(part.strip().split(" ", 1) for part in policy.split(";"))
    for directive, text in (("script-src", parsed.text("script")[1]), ("style-src", parsed.text("style")[0])):
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        assert directives[directive] == f"'sha256-{digest}'"
    assert directives["default-src"] == "'none'"
    assert set(directives) == {"default-src", "script-src", "style-src", "base-uri", "form-action"}


def test_page_uses_no_external_resources_or_unsafe_dom_apis():
    html = make_page()
    assert html.encode().startswith(PAGE_MARKER)
    assert not {attrs.get(name) for _, attrs in ParsedPage(html).elements for name in ("src", "href", "style")} - {None}
    _, script = ParsedPage(html).text("script")
    for api in ("innerHTML", "outerHTML", "insertAdjacent", "document.write", "eval(", "fetch(", "import(", ".style"):
        assert api not in script
    assert html.count("http://") == script.count("http://www.w3.org/2000/svg") == 1


def test_page_embeds_spans_and_findings(exo):
    outcome = exo("replay", LOST, "--html", "-")
    data = json.loads(ParsedPage(outcome.out).text("script")[0])
    assert (outcome.code, outcome.err) == (0, "")
    stale = [
        (lane["id"], item["status"], item["begin"], item["end"], item["stale"])
        for lane in data["lanes"]
        for item in lane["spans"]
        if item["stale"]
    ]
    runner = "runner-795e8229451abd81"
    assert stale == [(runner, "Running", 96, 101, ["stale_runner"]), (runner, "Ready", 101, 113, ["stale_runner"])]
    assert [item["kind"] for item in data["findings"]] == ["stale_runner", "orphan_task", "ghost_download"]


def test_html_option_writes_and_overwrites_page(exo, tmp_path):
    file = tmp_path / "page.html"
    first = exo("replay", LOST, "--html", str(file), "--check")
    assert (first.code, first.out) == (1, "")
    assert first.err == f"timeline written to {file}; open it in a browser\n"
    assert "<title>exo replay: host-a, host-b, host-c (node-lost.bin.zst)</title>" in file.read_text()
    assert exo("replay", CLEAN, "--html", str(file), "--timeline").out.startswith("node ")
    assert " (clean.bin)</title>" in file.read_text()
    assert [path.name for path in tmp_path.iterdir()] == ["page.html"]


def test_html_output_preserves_symlink(exo, tmp_path):
    (tmp_path / "link.html").symlink_to(tmp_path / "page.html")
    assert exo("replay", CLEAN, "--html", str(tmp_path / "link.html")).code == 0
    assert (tmp_path / "link.html").is_symlink()
    assert (tmp_path / "page.html").read_bytes().startswith(PAGE_MARKER)


@pytest.mark.parametrize(
    "content", [b"", b"<!doctype html>", PAGE_MARKER[:-1], b"\x00" * 100, b"my notes\n" + PAGE_MARKER]
)
def test_html_output_does_not_overwrite_unrelated_file(exo, tmp_path, content):
    file = tmp_path / "notes"
    file.write_bytes(content)
    outcome = exo("replay", CLEAN, "--html", str(file))
    assert (outcome.code, outcome.out) == (2, "")
    assert "is not an exo replay page" in outcome.err
    assert file.read_bytes() == content


def test_html_output_cannot_target_log_or_log_directory(exo, tmp_path):
    log = tmp_path / "log.bin"
    log.write_bytes(Path(CLEAN).read_bytes())
    (tmp_path / "other").symlink_to(log)
    for file in (log, tmp_path / "other"):
        assert exo("replay", str(log), "--html", str(file)).code == 2
    assert log.read_bytes() == Path(CLEAN).read_bytes()
    segments = tmp_path / "segments"
    segments.mkdir()
    (segments / f"{0:020}.log").touch()
    assert exo("replay", CLEAN, "--html", str(segments / "page.html")).code == 2
    assert len(list(segments.iterdir())) == 1


@pytest.mark.parametrize(
    ("file", "code", "reason"),
    [
        ("", 2, "is a directory"),
        ("none/page.html", 1, "no such directory"),
        ("n" * 300, 1, "name too long"),
        ("fifo", 2, "not an exo replay page"),
    ],
)
def test_unwritable_html_path_prints_one_error(exo, tmp_path, file, code, reason):
    os.mkfifo(tmp_path / "fifo")
    outcome = exo("replay", CLEAN, "--html", str(tmp_path / file))
    assert (outcome.code, outcome.out) == (code, "")
    assert reason in outcome.err
    assert [line.split(":")[0] for line in outcome.err.splitlines()] == ["error", *["hint"] * (2 if code == 1 else 1)]


@pytest.mark.long
def test_failed_write_preserves_existing_page(tmp_path):
    file = tmp_path / "page.html"
    file.write_bytes(PAGE_MARKER + b" the old one")
    script = (
        "import resource, signal, sys\nfrom exo_cli.commands.replay import timeline\n"
        "signal.signal(signal.SIGXFSZ, signal.SIG_IGN)\nresource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))\n"
        "timeline.save_html('x' * 5000, sys.argv[1], ())\n"
    )
    completed = subprocess.run([sys.executable, "-c", script, file], capture_output=True, text=True, check=False)
    assert f"FailedError: cannot write {file}: {os.strerror(errno.EFBIG)}" in completed.stderr
    assert file.read_bytes() == PAGE_MARKER + b" the old one"
    assert [item.name for item in tmp_path.iterdir()] == ["page.html"]


@pytest.mark.parametrize("args", [["-o", "json"], ["--stats"], ["--show", "runners"], ["--follow"]])
def test_html_rejects_incompatible_options(exo, tmp_path, args):
    assert exo("replay", STALE, "--html", str(tmp_path / "page.html"), *args).code == 2
    assert list(tmp_path.iterdir()) == []
    assert exo("replay", STALE, "--html", "-", "--timeline").code == 2
