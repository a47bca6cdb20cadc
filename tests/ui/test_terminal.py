"""The main commands on an emulated terminal, at 80 and 120 columns and with NO_COLOR."""

import re
import threading

import pytest

from exo_cli.ui.console import Console
from tests.support.emulator import EmulatedProcess
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    STARTED,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

pytestmark = pytest.mark.long

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STUDIO, LAPTOP = "n-jyfpkkt35fh7", "n-bbbbbbbbbbbb"
NODES = [
    {"node_id": STUDIO, "name": "studio", "state": "alive"},
    {"node_id": LAPTOP, "name": "Annas-MacBook-Pro", "state": "alive"},
]
ERROR = "out of memory [red]while[/red] loading layer 17 :smile: of 30; close other programs or add a node \x1b[2J"
SHOWN_ERROR = ERROR.replace("\x1b", "\\x1b")
RUNNER = {"runner_id": "i-oz3x7ixqh5d6-0", "status": "RunnerFailed", "model": MODEL, "node_id": LAPTOP, "rank": 0,
          "world_size": 2, "layers": [0, 15], "engine": "mlx", "error": ERROR}  # fmt: skip
INSTANCE = {"instance_id": "i-oz3x7ixqh5d6", "model": MODEL, "status": "downloading", "nodes": [STUDIO, LAPTOP],
            "context_tokens": 8192}  # fmt: skip
READY = {"item": INSTANCE | {"status": "ready"}}
ANSWER = "Use **this**:\n\n```python\ndef f():\n    return 1\n```"
LOG = "tests/data/recordings/node-lost.bin.zst"

on_each_terminal = pytest.mark.parametrize(("columns", "color"), [(80, True), (120, True), (80, False)])


@pytest.fixture
def columns():
    return 80


@pytest.fixture
def color():
    return True


@pytest.fixture
def run(program_path, columns, color):
    terminals = []

    def start(*argv, **environment):
        environment |= {} if color else {"NO_COLOR": "1"}
        terminals.append(EmulatedProcess(program_path, *argv, columns=columns, **environment))
        return terminals[-1]

    yield start
    for terminal in terminals:
        terminal.child.close(force=True)


def make_progress_event(downloaded_mib):
    nodes = [
        {
            "node_id": LAPTOP,
            "phase": "downloading",
            "completed": downloaded_mib << 20,
            "total": 1 << 28,
            "unit": "bytes",
        },
        {"node_id": STUDIO, "phase": "loading", "completed": 3, "total": 15, "unit": "layers"},
    ]
    return {"type": "progress", "item": INSTANCE, "nodes": nodes}


@pytest.fixture
def cluster(node):
    return node(
        nodes=reply_with({"items": NODES}),
        runners=reply_with({"revision": 1, "items": [RUNNER]}),
        tasks=reply_with({"items": []}),
        status=reply_with(
            {"item": {"health": "failed", "term": 1, "master": STUDIO, "faults": [{"id": LAPTOP, "what": ERROR}]}}
        ),
        place=reply_with({"item": INSTANCE}),
        wait=reply_with_events(make_progress_event(1), outcome=READY),
        chat=reply_with_chat(*ANSWER),
    )


@on_each_terminal
def test_place_shows_a_bar_per_node_and_then_the_outcome(cluster, run, color):
    proceed = threading.Semaphore(0)

    def wait(params):
        assert params["per_node"]
        for downloaded_mib in (16, 128):
            yield make_progress_event(downloaded_mib)
            proceed.acquire()
        return READY

    cluster.methods["wait"] = wait
    terminal = run("place", "smollm2")
    terminal.wait_for("16/256 MiB")
    proceed.release()
    terminal.wait_for("ETA", "3/15 layers")
    assert re.search(r"Annas-MacB\S+ +downloading ━.* 128/256 MiB +[\d.]+ .iB/s +ETA \d+:\d\d\n", terminal.text)
    assert re.search(r"studio +loading +━.* 3/15 layers", terminal.text)
    assert (terminal.has_color, terminal.screen.cursor.hidden) == (color, False)
    proceed.release()
    assert terminal.wait_for_exit() == 0
    assert terminal.text.rpartition(" (")[0].splitlines() == [
        "i-oz3x7ixqh5d6",
        "smollm2: on studio, Annas-MacBook-Pro, 8192 tokens of context",
        "✓ smollm2 is ready on studio, Annas-MacBook-Pro",
    ]


def test_progress_without_nodes_is_named_and_erased_by_ctrl_c(cluster, run):
    item = INSTANCE | {"progress": f"downloading 9 % on {STUDIO}"}
    cluster.methods["wait"] = reply_with_events({"type": "progress", "item": item}, outcome=None)
    terminal = run("place", "smollm2")
    terminal.wait_for("smollm2: downloading 9 % on studio")
    terminal.child.sendintr()
    terminal.wait_for("interrupted")
    assert "downloading" not in terminal.text


@on_each_terminal
@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("runners", "i-oz3x7ixqh5d6-0 RunnerFailed smollm2 Annas-MacBook-Pro"),
        ("top", "i-oz3x7ixqh5d6-0 RunnerFailed smollm2 Annas-MacBook-Pro"),
        ("status", "master studio,"),
    ],
)
def test_tables_show_names_and_the_whole_error(cluster, run, color, command, names):
    terminal = run(command)
    terminal.wait_for(names, SHOWN_ERROR)
    assert terminal.has_color == color


@pytest.mark.parametrize("command", ["runners why --rules", "top"])
def test_planner_rules_show_names_and_the_blocker(cluster, run, command):
    rules = [
        {"rule": "kill runner", "acts": False, "why": "restart or delete it to clear the failure"},
        {"rule": "download model", "acts": False, "why": f"{MODEL} is on node {LAPTOP}, {ERROR}"},
    ]
    cluster.methods["why"] = reply_with({"items": [RUNNER | {"rules": rules, "stuck": False}]})
    terminal = run(*command.split())
    if command == "top":
        terminal.wait_for("RunnerFailed")
        terminal.child.send("w")
    terminal.wait_for(f"smollm2 is on node Annas-MacBook-Pro, {SHOWN_ERROR} restart or delete it")
    assert LAPTOP not in terminal.text


def test_runners_why_explains_in_plain_words(cluster, run):
    waiting = RUNNER | {"runner_id": "i-b-0", "instance_id": "i-b", "status": "RunnerConnected", "error": None}
    rules = [{"rule": "load model", "acts": False, "why": f"waits for i-b-1 on node {STUDIO}, which is RunnerIdle"}]
    reasons = [runner | {"rules": rules, "stuck": False} for runner in (RUNNER | {"instance_id": "i-a"}, waiting)]
    cluster.methods["why"] = cluster.methods["runners"] = reply_with({"items": reasons})
    cluster.methods["instances"] = reply_with({"items": [{"instance_id": "i-b", "progress": "downloading 9 %"}]})
    terminal = run("runners", "why")
    assert terminal.wait_for_exit() == 0
    terminal.wait_for(f"smollm2 on Annas-MacBook-Pro: failed {SHOWN_ERROR}", "exo runners logs i-oz3x7ixqh5d6-0")
    terminal.wait_for("downloading 9 % waits for i-b-1 on node studio, which is preparing to load")
    assert "load model" not in terminal.text


@pytest.mark.parametrize(
    ("argv", "method", "subject"),
    [("runners", "runners", "the node to respond"), ("chat hi", "chat", "the model to respond")],
)
def test_a_long_wait_is_named_and_then_erased(cluster, run, argv, method, subject):
    proceed, respond = threading.Event(), cluster.methods[method]

    def respond_late(params):
        yield STARTED
        proceed.wait()
        return (yield from respond(params))

    cluster.methods[method] = respond_late
    terminal = run(*argv.split())
    terminal.wait_for(f"waiting for {subject}")
    proceed.set()
    assert terminal.wait_for_exit() == 0
    assert "waiting" not in terminal.text


def test_exo_alone_shows_the_first_steps(run):
    terminal = run()
    assert terminal.wait_for_exit() == 0
    assert "exo models fit" in terminal.text


@pytest.mark.parametrize("draft", [{}, {"draft": "lookup", "draft_tokens": 40, "accepted_draft_tokens": 30}])
def test_bench_has_one_line_per_test(cluster, run, draft):
    item = {"test": "prefill", "concurrency": 1, "prompt_tokens": 512, "output_tokens": 64, "tokens_per_second": 1234.5,
            "samples": [1200.1, 1300.2], "first_token_seconds": 0.4147, "inter_token_seconds": 0.0123, "ranks": [],
            "warnings": []}  # fmt: skip
    cluster.methods["bench"] = reply_with({"items": [item | draft]})
    terminal = run("bench")
    assert terminal.wait_for_exit() == 0
    _, row = terminal.text.splitlines()
    assert ("1234.5" in row, "75%" in row) == (True, bool(draft))


@pytest.mark.parametrize("reply", ["y", "n"])
def test_race_asks_before_a_download(cluster, run, reply):
    row = {"instance_id": "i-1", "model": "m", "node_names": ["pc"], "options": "", "result": "original",
           "is_chosen": True, "prefill_tokens_per_second": 900.0, "decode_tokens_per_second": 30.0,
           "edit_tokens_per_second": 60.0, "predicted_seconds": 18.5, "measured_seconds": 21.25, "speedup": 1.0,
           "samples": [1.0], "download_bytes": 0, "error": None}  # fmt: skip
    rival = row | {"node_names": ["mac"], "result": "not_tried", "is_chosen": False, "download_bytes": 5 << 30}
    consents = []

    def tune(params):
        consents.append(params.get("allow_download"))
        return reply_with({"items": [rival] if params.get("dry_run") else [row, rival]})(params)

    cluster.methods["tune"] = tune
    terminal = run("bench", "--tune")
    terminal.wait_for("to try mac? [y/N]")
    terminal.child.send(f"{reply}\n")
    assert terminal.wait_for_exit() == 0
    assert consents == [None, reply == "y"]
    assert re.search(r"\npc .* 18.50s +21.25s +1.00x", terminal.text)


def test_self_test_has_one_line_per_trial(cluster, run):
    trial = {"nodes": ["node1", "node2"], "strategy": "pipeline", "transport": "tls", "model": "window", "status": "ok",
             "errors": {"alone": 0.012, "batched": 0.034}, "limit": 0.08, "tokens_per_second": 700}  # fmt: skip
    cluster.methods["self_test"] = reply_with({"item": {"status": "ok", "nodes": [], "trials": [trial]}})
    terminal = run("doctor", "--self-test")
    assert terminal.wait_for_exit() == 0
    assert re.search(r"\nnode1\+node2 +pipeline/tls +window +ok +0.034 +700 +-\n", terminal.text)


@on_each_terminal
def test_chat_renders_markdown_if_it_can_be_styled(cluster, run, color):
    terminal = run("chat", "hi")
    assert terminal.wait_for_exit() == 0
    assert terminal.text == ("Use this:\n\ndef f():\n    return 1" if color else ANSWER)
    assert terminal.has_color == color


def test_raw_chat_prints_the_source(cluster, run):
    terminal = run("chat", "--raw", "hi")
    assert (terminal.wait_for_exit(), terminal.text) == (0, ANSWER)


def test_migrated_response_resumes_inside_its_code_block(cluster, run):
    before, after = make_chunk_events("```\n# a *b", "* c\x1b[2J\n```")
    waiting = {"type": "waiting", "text": "resuming"}
    cluster.methods["chat"] = reply_with_events(STARTED, before, waiting, STARTED, after, outcome={"item": CHAT_RESULT})
    terminal = run("chat", "hi")
    assert (terminal.wait_for_exit(), terminal.text) == (0, "# a *b* c\\x1b[2J")


@on_each_terminal
def test_doctor_shows_remedies(run, color):
    terminal = run("doctor")
    terminal.wait_for_exit()
    assert "remedy: exo node start" in terminal.prose or "REMEDY" in terminal.text
    assert "exo node start" in terminal.prose
    assert not re.search(r"…|\bwell\b", terminal.text)
    assert terminal.has_color == color


@on_each_terminal
def test_replay_shows_every_word_of_the_piped_report(exo, run):
    terminal = run("replay", LOG, "--verbose")
    piped = exo("replay", LOG, "--verbose")
    assert terminal.wait_for_exit() == piped.code
    assert "".join(terminal.text.split()) == "".join(piped.out.split())
    assert "1 request failed; host-b has not rejoined" in terminal.prose
    assert re.search(r"exo replay .*", piped.out)[0] in terminal.output


@pytest.mark.parametrize(
    "command",
    ["--version", "__complete bash exo", "runners -o json", "place smollm2 -o json", "chat hi -o json", "runners"],
)
def test_only_formatted_output_imports_rich(cluster, run, command):
    terminal = run(*command.split(), PYTHONPROFILEIMPORTTIME="1")
    modules = re.findall(r"\| +(\S+)", terminal.child.read())
    assert terminal.wait_for_exit() == 0
    assert ("rich" in modules) == (command == "runners")
    assert "pydantic" not in modules


@pytest.mark.parametrize("options", ["--events", "--explain host-b", "--timeline"])
def test_replay_breaks_lines_between_words(exo, monkeypatch, options):
    piped = exo("replay", LOG, *options.split()).out
    monkeypatch.setattr(Console, "columns", 80)
    lines = exo("replay", LOG, *options.split()).out.splitlines()
    assert [line for line in lines if len(line) > 80 and "exo replay" not in line] == []
    assert options == "--timeline" or " ".join(lines).split() == piped.split()
