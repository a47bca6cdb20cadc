"""Every test belongs to a gate: CI or the release check."""

import re
from contextlib import chdir
from itertools import chain, product
from pathlib import Path

import pytest

from tools.prerequisites import INSTALLERS
from tools.release_check.inputs import AREAS, SourceTree
from tools.release_check.stage import PytestStage
from tools.release_check.stages import LEVELS, STAGES, SUITES_DIR
from tools.slow_slice import N_SUITES, N_SWEEP_CASES, select_slice

ROOT = Path(__file__).parent.parent
MAKEFILE = (ROOT / "Makefile").read_text()
TEST_DEFINITION = re.compile(r"^(def test_|async def test_|class Test[A-Z])", re.MULTILINE)
PYTEST_STAGES = [stage for stage in STAGES.values() if isinstance(stage, PytestStage)]


def read_recipe(target):
    return re.search(rf"^{target}:.*\n((\t.*\n)+)", MAKEFILE, re.MULTILINE)[1]


def find_ungated_files(root):
    """Return the files with tests that pytest neither finds by itself nor is given by a gate."""
    paths = [*read_recipe("test-arm").split(), *(path for stage in PYTEST_STAGES for path in stage.paths)]
    named = {ROOT / path for path in paths}
    ungated = []
    for file in (file for folder in ("tests", "bench", "tools", "examples") for file in (root / folder).rglob("*.py")):
        is_discovered = file.is_relative_to(root / "tests") and file.name.startswith("test_")
        if is_discovered or file in named or file.is_relative_to(root / "tests" / "data"):
            continue
        if TEST_DEFINITION.search(file.read_text()):
            ungated.append(file)
    return ungated


def test_every_file_with_tests_belongs_to_a_gate():
    assert find_ungated_files(ROOT) == []


@pytest.mark.parametrize("name", ["tests/accept/network/lan.py", "tests/e2e/reboot.py", "bench/test_speed.py"])
def test_file_outside_the_gates_is_found(tmp_path, name):
    (file := tmp_path / name).parent.mkdir(parents=True)
    file.write_text("def test_it(): ...")
    assert find_ungated_files(tmp_path) == [file]


def test_every_suite_has_tests():
    without_tests = [file.name for file in SUITES_DIR.glob("*.py") if not TEST_DEFINITION.search(file.read_text())]
    assert without_tests == ["conftest.py"]


def read_markers(stage):
    return stage.options[stage.options.index("-m") + 1]


def test_every_combination_of_markers_belongs_to_one_gate():
    expressions = [read_markers(STAGES["sweeps"])]
    for target, start, stage in (("test", "QUICK_TESTS", "quick"), ("test-long", "test-long:", "long")):
        assert re.search(rf"--no-print-directory {target}\b(?!-)", (ROOT / ".ci" / "run").read_text())
        expressions.append(re.search(rf'^{start}.*\n?.*-m "(.*)"', MAKEFILE, re.MULTILINE)[1])
        assert expressions[-1] == read_markers(STAGES[stage])
    for values in product((False, True), repeat=3):
        markers = dict(zip(("system", "long", "accept"), values, strict=True))
        assert sum(eval(expression, {}, markers) for expression in expressions) == 1, markers


@pytest.fixture(scope="module")
def tree():
    with chdir(ROOT):
        return SourceTree(STAGES)


def test_paths_that_the_sweeps_ignore_have_their_own_stage(tree):
    modules = PytestStage(("tests",)).list_parts(tree.files)
    sweeps = [STAGES[name] for name in ("cluster-sweeps", "sweeps", "rpc-sweeps", "models", "cache-misses")]
    assert sorted(module for stage in sweeps for module in stage.list_parts(tree.files)) == sorted(modules)


def test_stages_name_existing_paths_and_prerequisites(tree):
    for stage in STAGES.values():
        parts = stage.list_parts(tree.files)
        assert parts, stage
        assert all(parts.values()), stage
        assert set(stage.needs) <= INSTALLERS.keys(), stage
        assert all(LEVELS.index(STAGES[name].level) < LEVELS.index(stage.level) for name in stage.after), stage
        assert stage.areas <= AREAS.keys(), stage
    for prefix in chain(*AREAS.values()):
        assert any(file.startswith(prefix) for file in tree.files), prefix


@pytest.mark.parametrize(
    ("area", "use"),
    [
        ("replay", r'"replay"|"--self-test"|"--report"|"--record"'),
        ("serve", r'"(--)?serve"|"launch"|"batch", |exo_serve'),
        ("batch", r'"batch", '),
        ("launch", r'"launch"'),
        ("adopted", r'"adopt"'),
        ("mlx", r'"mlx"|"smollm2"'),
        ("llamacpp", r'"llamacpp"|require_llama(cpp|_server)_env'),
    ],
)
def test_suite_depends_on_the_areas_that_it_uses(area, use):
    users = [file.stem for file in SUITES_DIR.glob("*.py") if re.search(use, file.read_text())]
    assert [name for name in users if area not in STAGES[name].areas] == []


@pytest.mark.long
def test_changes_reach_the_stages_that_have_found_faults_in_them(tree):
    stage_by_file = {
        "core/consensus/election.py": "search",
        "core/models/gguf_layout.py": "sweeps",
        "core/replay/incidents/faults.py": "adopted",
        "core/replay/incidents/nodes.py": "incidents",
        "inference/mlx/cpu/graph/scalar_functions.py": "arm",
        "inference/mlx/gguf_import/conversion.py": "full_size",
        "inference/mlx/loading/loader.py": "sweeps",
        "replay/parallel.py": "bench",
        "runner/child.py": "operating_system",
    }
    for file, stage in stage_by_file.items():
        for name in (stage, "quick", "long"):
            assert tree.find_affected_parts(STAGES[name], {f"exo_cli/engine/{file}"}), (file, name)
    assert tree.find_affected_parts(STAGES["agents"], {"tools/prerequisites.py"})
    assert "tests/test_gates.py" in tree.find_affected_parts(STAGES["quick"], {"tests/accept/topology.py"})


@pytest.mark.long
def test_sentence_in_the_manual_repeats_only_the_tests_that_read_it(tree):
    parts = {name: tree.find_affected_parts(stage, {"docs/guides/scripting.md"}) for name, stage in STAGES.items()}
    assert {"tests/test_docs.py", "tests/test_manual.py", "tests/e2e/test_scripting.py"} <= parts["long"]
    assert len(parts["long"]) < 20
    assert {name for name in parts if parts[name]} <= {"quick", "long", "cluster-sweeps", "sweeps", "gpu-path"}


def test_slices_repeat_for_a_key_and_reach_every_test():
    tests = [f"tests/test_sweep.py::test[{number}]" for number in range(60)]
    tests += [f"tests/accept/{suite}.py::test_{number}" for suite in "abc" for number in range(2)]
    slices = [select_slice(tests, key) for key in range(30)]
    assert {len(each) for each in slices} == {N_SWEEP_CASES + N_SUITES}
    assert slices[0] == select_slice(tests[::-1], 0)
    assert set().union(*slices) == set(tests)
