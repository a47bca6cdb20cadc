"""`make release-check` runs what is out of date, resumes where it stopped, and reports everything that did not pass."""

import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tools import prerequisites
from tools.release_check import cli, inputs, scheduler
from tools.release_check.results import StageResults
from tools.release_check.stage import CommandStage, Load, PytestStage
from tools.release_check.stages import load_suite

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent
JOB = """
import pathlib, sys
with open("ran", "a") as log:
    log.write(sys.argv[1] + " ")
sys.exit(pathlib.Path("break-" + sys.argv[1]).exists())
"""
# The job logs its start and its end, and between them waits until the jobs that it names have started.
OVERLAPPING_JOB = """
import pathlib, sys, time
def log(word):
    with open("ran", "a") as file:
        file.write(word + sys.argv[1] + " ")
log("+")
try:
    for _ in range(1000):
        time.sleep(0.1)
        if {"+" + name for name in sys.argv[2:]} <= set(pathlib.Path("ran").read_text().split()):
            break
    else:
        sys.exit(1)
finally:
    time.sleep(0.5)
    log("-")
"""
TESTS = """
import pathlib, pytest, time

IS_BROKEN = pathlib.Path("broken").exists()

@pytest.fixture(autouse=True)
def log_and_tear_down(request):
    with open("ran", "a") as log:
        log.write(request.node.name.removeprefix("test_") + " ")
    yield
    assert not (IS_BROKEN and request.node.name == "test_teardown")

def test_good():
    end = time.process_time() + 0.1
    while time.process_time() < end:
        pass
def test_call(): assert not IS_BROKEN
def test_teardown(): pass
def test_skip(): pytest.skip("needs a GPU")
def test_last():
    if pathlib.Path("interrupt").exists():
        raise KeyboardInterrupt
"""
CONSENSUS, KERNEL = "exo_cli/engine/core/consensus/terms.py", "exo_cli/engine/inference/mlx/kernel.py"
FILES = {
    "job.py": JOB,
    "overlap.py": OVERLAPPING_JOB,
    "unlisted": "",
    "docs/page.md": "",
    CONSENSUS: "",
    KERNEL: "",
    "tests/test_sweep.py": TESTS,
    "tests/first.py": 'from tests.shared import (\n    helper,\n)\nos.environ.get("ROWS")',
    "tests/shared/helper.py": "run('python -m tests.shared.worker')",
    "tests/shared/worker.py": "",
    "tests/second.py": 'read("page.md")',
}


def make_stage(*jobs, **fields):
    return CommandStage(tuple(f"python -S job.py {job}" for job in jobs), **fields)


COMMANDS = {
    "first": make_stage("a", "b", sources=("tests/first.py",), areas=frozenset({"cluster"}), minutes=2),
    "second": make_stage("c", sources=("tests/second.py",), areas=frozenset({"mlx"}), level="qualification"),
    "by-name": make_stage("d", sources=("tests/test_sweep.py",), level=None),
}


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def edit(name):
    write(name, Path(name).read_text() + "\n# edited")


@pytest.fixture
def check_with_ctest(tmp_path, monkeypatch, capsys):
    """Return a function that checks a small repository, and returns the exit code, the work done and the output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTHONSAFEPATH", "1")
    monkeypatch.setattr(prerequisites, "BUILD_DIR", tmp_path / "build")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name, text in FILES.items():
        write(name, text)
    commit = "git -c user.name=test -c user.email=test@example.org commit --quiet --message start"
    subprocess.run(f"git init --quiet && git add . && {commit}", shell=True, check=True)

    def run(stages, *arguments):
        Path("ran").write_text("")
        code = cli.main(arguments, stages)
        return code, Path("ran").read_text().split(), capsys.readouterr().out

    return run


@pytest.fixture
def check(check_with_ctest, monkeypatch):
    """The same, with one stage at a time in this process."""
    monkeypatch.setattr(cli, "run_side_by_side", lambda plan, _: [scheduler.run_stage(plan, n) for n in plan.parts])
    return check_with_ctest


def test_only_commands_that_have_not_passed_run_again(check):
    Path("break-a").touch()
    code, ran, out = check(COMMANDS)
    assert (code, ran) == (1, ["a", "b", "c"])
    assert "first: 1 passed, 1 failed, 0 skipped\n  FAILED python -S job.py a\n" in out
    Path("break-a").unlink()
    assert check(COMMANDS)[:2] == (0, ["a"])
    assert check(COMMANDS)[:2] == (0, [])
    assert check(COMMANDS, "--fresh", "gate")[:2] == (0, ["a", "b"])


def test_selected_stages_add_up(check):
    code, ran, out = check(COMMANDS, "qualification")
    assert (code, ran) == (0, ["c"])
    assert "not selected: first\n" in out
    assert check(COMMANDS)[:2] == (0, ["a", "b"])
    assert check(COMMANDS, "by-name")[:2] == (0, ["d"])
    assert check(COMMANDS, "third")[:2] == (2, [])


def test_stage_brings_the_one_whose_output_it_reads(check):
    stages = COMMANDS | {"reader": make_stage("e", level="qualification", after=("first",))}
    assert check(stages, "reader")[:2] == (0, ["a", "b", "e"])


CHANGES = {
    CONSENSUS: ["a", "b"],
    KERNEL: ["c"],
    "tests/shared/worker.py": ["a", "b"],
    "docs/page.md": ["c"],
    "tests/test_sweep.py": [],
    "unlisted": ["a", "b", "c"],
    "job.py": ["a", "b", "c"],
}


@pytest.mark.parametrize("file", CHANGES)
def test_change_repeats_the_stages_that_it_can_affect(check, file):
    check(COMMANDS)
    edit(file)
    assert check(COMMANDS)[:2] == (0, CHANGES[file])


@pytest.mark.parametrize("file", CHANGES)
def test_current_change_selects_the_same_stages_without_earlier_results(check, file):
    edit(file)
    assert check(COMMANDS, "--changed", "HEAD")[:2] == (0, CHANGES[file])


def test_new_and_deleted_source_files_are_changes(check):
    write(KERNEL.replace("kernel", "untracked"), "")
    assert check(COMMANDS, "--changed", "HEAD")[:2] == (0, ["c"])
    Path(CONSENSUS).unlink()
    code, ran, out = check(COMMANDS, "--list", "--changed", "HEAD")
    assert (code, ran, re.findall(r"min  (\w+)", out)) == (0, [], ["first"])
    assert check(COMMANDS, "--changed", "no-such-commit")[:2] == (2, [])


def test_pass_depends_on_variables_programs_and_the_cpu(check, monkeypatch):
    monkeypatch.setenv("ROWS", "1")
    check(COMMANDS)
    monkeypatch.delenv("ROWS")
    assert check(COMMANDS)[1] == ["a", "b"]
    monkeypatch.setenv("LLAMACPP_PREFIX", str(Path("native").absolute()))
    write("native/bin/llama-server", "")
    assert check(COMMANDS, "second")[1] == ["c"]
    monkeypatch.setattr(inputs, "describe_machine", lambda: ["another CPU"])
    assert check(COMMANDS, "second")[1] == ["c"]


def test_change_during_a_stage_discards_its_results(check):
    editing = CommandStage(("python -S job.py a", "python -S -c open('unlisted','w').write('1')"))
    code, ran, out = check({"first": editing})
    assert (code, ran) == (1, ["a"])
    assert "first: 0 passed, 0 failed, 0 skipped, NOT FINISHED" in out
    write("unlisted", "")
    assert check({"first": make_stage("a")})[:2] == (0, ["a"])


def test_interrupted_run_fails_and_continues(check):
    @dataclass(frozen=True)
    class Interrupted(CommandStage):
        def run(self, results, parts, environment):
            super().run(results, parts[:1], environment)
            raise KeyboardInterrupt

    code, ran, out = check({"first": Interrupted(make_stage("a", "b").commands)})
    assert (code, ran) == (1, ["a"])
    assert "NOT FINISHED" in out
    assert check({"first": make_stage("a", "b")})[:2] == (0, ["b"])


def test_half_written_result_is_dropped(tmp_path):
    results = StageResults(tmp_path, "stage", {"part": "key"})
    results.record("part", "a", "passed")
    with (tmp_path / "stage.jsonl").open("a") as file:
        file.write('{"name": "b", "outcome": "pass')
    results.prepare(["part"])
    results.record("part", "c", "passed")
    assert [result.name for result in results.load()] == ["a", "c"]


@pytest.mark.parametrize("options", [(), ("-p", "xdist.plugin", "-n", "1")], ids=["serial", "xdist"])
def test_only_tests_that_have_not_passed_run_again(check, options):
    stages = {"sweep": PytestStage(("tests",), options)}
    Path("broken").touch()
    Path("interrupt").touch()
    code, _, out = check(stages)
    assert code == 1
    assert re.search(r"FAILED tests/test_sweep.py::test_call: test_sweep.py:\d+: assert not True\n", out)
    assert "FAILED tests/test_sweep.py::test_teardown: in teardown\n" in out
    assert "FAILED pytest: stopped with exit code 2\n" in out
    Path("broken").unlink()
    assert check(stages)[:2] == (1, ["good", "call", "teardown", "skip", "last"])
    Path("interrupt").unlink()
    code, ran, out = check(stages)
    assert (code, ran) == (0, ["skip", "last"])
    assert "sweep: 4 passed, 0 failed, 1 skipped\n  SKIPPED tests/test_sweep.py::test_skip: needs a GPU\n" in out
    lines = (cli.RESULTS_DIR / "sweep.jsonl").read_text().splitlines()
    good = next(result for result in map(json.loads, lines) if result["name"].endswith("test_good"))
    assert min(good["seconds"], good["cpu_seconds"]) >= 0.08


def test_interrupt_stops_a_stage_although_a_cleanup_fails(check):
    write("tests/test_masked.py", "def test_it():\n  try: raise KeyboardInterrupt\n  finally: assert False")
    code, ran, out = check({"sweep": PytestStage(("tests",))})
    assert (code, ran) == (1, [])
    assert "stopped with exit code 2" in out


def test_modules_behind_a_crashed_worker_run_next_time(check):
    stages = {"sweep": PytestStage(("tests",), ("-p", "xdist.plugin", "-n", "1", "--max-worker-restart", "0"))}
    write("tests/test_crash.py", "import os\ndef test_it(): os.path.exists('broken') and os._exit(1)")
    Path("broken").touch()
    assert check(stages)[:2] == (1, [])
    Path("broken").unlink()
    assert check(stages)[:2] == (0, ["good", "call", "teardown", "skip", "last"])


def test_change_to_one_module_repeats_only_its_tests(check):
    stages = {"sweep": PytestStage(("tests",))}
    write("tests/test_other.py", "def test_it(): open('ran', 'a').write('other ')")
    assert check(stages, "--changed", "HEAD")[:2] == (0, ["other"])
    assert check(stages)[:2] == (0, ["good", "call", "teardown", "skip", "last"])
    edit("tests/test_other.py")
    assert check(stages)[:2] == (0, ["other"])


def test_stage_needs_a_passed_test_from_this_run_or_an_earlier_one(check):
    write("tests/test_module.py", "import pytest\npytest.skip('needs a library', allow_module_level=True)\n")
    code, _, out = check({"sweep": PytestStage(("tests",), ignore=("tests/test_sweep.py",))})
    assert code == 1
    assert "FAILED pytest: no test ran\n  SKIPPED tests/test_module.py: needs a library\n" in out
    stages = {"sweep": PytestStage(("tests",), ("-k", "good"))}
    assert check(stages)[:2] == (0, ["good"])
    edit("tests/test_module.py")
    assert check(stages)[:2] == (0, [])


def test_once_neither_reads_nor_saves_progress(check):
    assert check(COMMANDS, "--once", "second")[:2] == (0, ["c"])
    assert check(COMMANDS)[:2] == (0, ["a", "b", "c"])
    Path("break-c").touch()
    assert check(COMMANDS, "--once", "second")[:2] == (1, ["c"])
    assert check(COMMANDS, "--once", "")[:2] == (2, [])


def test_seeds_are_new_for_each_check_but_not_on_resuming(check):
    def run_seed():
        return re.search(r"--first (\d+)", check({"sim": make_stage("a --first {seed}")})[2])[1]

    Path("break-a").touch()
    failing_seed = run_seed()
    Path("break-a").unlink()
    edit("unlisted")
    assert run_seed() == failing_seed
    edit("unlisted")
    assert run_seed() != failing_seed


def test_suite_whose_prerequisite_cannot_be_installed_is_listed_and_the_rest_runs(check, monkeypatch):
    monkeypatch.setitem(prerequisites.INSTALLERS, "absent", (lambda: prerequisites.run("no-such-installer"), None))
    write("tests/accept/new.py", 'NEEDS = ("absent",)')
    code, ran, out = check({"new": load_suite(Path("tests/accept/new.py"), {})} | COMMANDS)
    assert (code, ran) == (1, ["a", "b", "c"])
    assert re.search(r"new: .* COULD NOT RUN\n  UNAVAILABLE absent: .*no-such-installer", out)


def test_prerequisite_reaches_its_suite(check_with_ctest, monkeypatch):
    monkeypatch.setitem(prerequisites.INSTALLERS, "ollama", (lambda: Path("/opt/tool"), "TOOL_PATH"))
    write("suite.py", "import os\ndef test_it(): assert os.environ['TOOL_PATH'] == '/opt/tool'")
    assert check_with_ctest({"suite": PytestStage(("suite.py",), needs=("ollama",))})[0] == 0
    assert "1 passed" in (cli.RESULTS_DIR / "suite.log").read_text()


def test_ordered_suite_runs_again_from_its_start(check):
    write("story.py", TESTS + "pytestmark = pytest.mark.ordered")
    stages = {"story": PytestStage(("story.py",), ("-k", "good or call"))}
    Path("broken").touch()
    assert check(stages)[0] == 1
    Path("broken").unlink()
    assert check(stages)[:2] == (0, ["good", "call"])
    assert check(stages)[:2] == (0, [])


def test_waiting_stages_run_beside_computing_ones_and_nothing_beside_a_benchmark(check_with_ctest):
    def overlap(names, load, minutes, **fields):
        return CommandStage((f"python -S overlap.py {names}",), load=load, minutes=minutes, memory_gb=1, **fields)

    stages = {
        "bench": overlap("bench", Load.ALONE, 9),
        "reader": overlap("reader", Load.WAITING, 8, level="qualification"),
        "left": overlap("left right idle", Load.ONE_CORE, 7),
        "right": overlap("right left idle", Load.ONE_CORE, 6),
        "idle": overlap("idle left right", Load.WAITING, 5),
        "wide": overlap("wide", Load.TWO_CORES, 4),
    }
    code, ran, _ = check_with_ctest(stages, "--cores", "2")
    assert code == 0
    assert ran[-4:] == ["+bench", "-bench", "+reader", "-reader"]
    assert ran.index("-wide") < min(ran.index("+left"), ran.index("+right"))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux pins processes")
def test_one_core_stage_sees_one_core(check_with_ctest):
    write("count.py", "import os\nopen('ran', 'a').write(f'{len(os.sched_getaffinity(0))} ')")
    stages = {load.name: CommandStage(("python -S count.py",), load=load) for load in (Load.ONE_CORE, Load.ALONE)}
    assert check_with_ctest(stages)[:2] == (0, ["1", str(len(os.sched_getaffinity(0)))])


def test_ctrl_c_waits_for_the_running_stages_and_starts_no_other(check_with_ctest):
    script = """if True:
        from tools.release_check import cli, stage
        jobs = {"first": "first never", "second": "second"}
        stages = {name: stage.CommandStage((f"python -S overlap.py {job}",)) for name, job in jobs.items()}
        raise SystemExit(cli.main(["--cores", "1"], stages))
    """
    write("ran", "")
    with subprocess.Popen(
        [sys.executable, "-c", script], stdout=subprocess.PIPE, text=True, process_group=0
    ) as process:
        try:
            wait_until(Path("ran").read_text, "the first stage")
        finally:
            os.killpg(process.pid, signal.SIGINT)
        out = process.stdout.read()
    assert (process.returncode, Path("ran").read_text().split()) == (1, ["+first", "-first"])
    assert out.count("NOT FINISHED") == 2
