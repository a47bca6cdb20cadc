"""Shared pytest configuration. Isolates every test from the user's directories and environment."""

import gc
import itertools
import os
import random
import re
import signal
import sys
import tempfile
from contextlib import contextmanager

import hypothesis
import pytest
import trio
from hypothesis.internal.conjecture import providers

from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV
from exo_cli.engine.system.software.engine_plugins import SCRIPTED_ENGINE_ENV

pytest_plugins = [
    "tests.support.real_home",
    "tests.support.hint_audit",
    "tests.support.cli_fixtures",
    "tests.support.prerequisites",
    "tests.support.seeding",
    "tests.support.tiers",
]

_CPU_FOLDERS = ("tests/kernels", "mlx/cpu")
_HOME_IDS = itertools.count()
_TMP_PATH_IDS = itertools.count()
_MODULE_MARKS = re.compile(r"^pytestmark = (\[\n(.+\n)+?\]|.*)", re.MULTILINE)
_SLOW_SUITES = {"compat", "contracts", "inference", "oracle", "replay", "rpc", "runner", "serve", "sim"}
_END_TO_END_SPAN = 0.7
"""The fraction of the other modules that have started when the last end-to-end module does."""

# Generated inputs repeat between runs. --hypothesis-profile=explore draws new ones.
hypothesis.settings.register_profile("explore", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.register_profile("repeatable", hypothesis.settings.get_profile("explore"), derandomize=True)
hypothesis.settings.load_profile("repeatable")


def pytest_addoption(parser):
    parser.addoption(
        "--rewrite",
        action="store_true",
        help="regenerate tests/engine/core/consensus/scenarios/*.txt; review the diff afterwards",
    )


def pytest_configure(config):
    # Background shell jobs ignore SIGINT, and subprocesses would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Kernels are keyed by their source and the compiler, so all processes and all runs can share them.
    os.environ.setdefault(KERNEL_CACHE_VARIABLE, str(config.rootpath / "build" / "test-kernels"))
    os.environ[SCRIPTED_ENGINE_ENV] = "1"
    # CUDA would multiply float32 matrices with 10 bits of precision.
    os.environ.setdefault("MLX_ENABLE_TF32", "0")
    # Parallel tests oversubscribe the cores, where even llama.cpp's shortened spinning doubles its CPU time.
    os.environ.setdefault("OMP_WAIT_POLICY", "passive")
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")  # Its threads spin for 2 ** N cycles, by default 2 ** 28.
    if not config.getoption("hypothesis_profile"):
        # Hypothesis also draws the literals of every imported module. Parsing those takes 9 s, and makes a test's
        # inputs depend on which other tests were collected. No setting turns it off.
        pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _path: False)
    # Collection creates millions of objects and almost no garbage.
    gc.disable()


def pytest_collection_finish():
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()


def pytest_ignore_collect(collection_path, config):
    """Do not import a module whose `pytestmark` deselects all its tests. Some import large SDKs."""
    top_level = re.sub(r"\([^()]*\)", "*", config.option.markexpr)
    excluded = re.findall(r"(?:^| and )not (\w+)", top_level)
    if not excluded or " or " in top_level or "(" in top_level or not collection_path.match("test_*.py"):
        return None
    marks = _MODULE_MARKS.search(collection_path.read_text())
    if marks and re.search(rf"(?<![=\w])pytest\.mark\.({'|'.join(excluded)})\b", marks[1]):
        return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker import the test modules in its own order, so that it reuses the bytecode of the others."""
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and isinstance(collector, pytest.Directory):
        random.Random(worker["workerid"]).shuffle(report.result)
    return report


@pytest.hookimpl(trylast=True)  # after tests have been deselected
def pytest_collection_modifyitems(items):
    """Keep every core busy: mix the end-to-end modules, which often wait, with the others, and end with short ones."""
    modules = sorted({item.nodeid.partition("::")[0] for item in items})
    end_to_end = [module for module in modules if module.startswith("tests/e2e/")]
    others = [module for module in modules if module not in end_to_end]
    others.sort(key=lambda module: _SLOW_SUITES.isdisjoint(module.split("/")))
    positions = {module: index / len(others) for index, module in enumerate(others)}
    positions |= {module: _END_TO_END_SPAN * index / len(end_to_end) for index, module in enumerate(end_to_end)}
    order = {module: index for index, module in enumerate(sorted(modules, key=positions.get))}
    items.sort(key=lambda item: order[item.nodeid.partition("::")[0]])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Select the code path that a test is marked with, before any of its fixtures starts a process."""
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("gpu_path"):
            patch.setenv(EMULATE_GPU_ENV, "1")
            with _restore_memory_limit():
                return (yield)
        if item.get_closest_marker("cpu_path") or any(map(item.path.parent.match, _CPU_FOLDERS)):
            with _force_cpu(patch):
                return (yield)
        return (yield)


@contextmanager
def _restore_memory_limit():
    """An engine on a GPU sets MLX's limit for the whole process."""
    import mlx.core as mx

    limit_bytes = mx.get_memory_limit()
    try:
        yield
    finally:
        mx.set_memory_limit(limit_bytes)


@contextmanager
def _force_cpu(patch):
    """Subprocesses on a Mac keep the GPU, but the CPU kernels run only on Linux."""
    import mlx.core as mx

    patch.delenv(EMULATE_GPU_ENV, raising=False)
    patch.setenv("CUDA_VISIBLE_DEVICES", "")
    with mx.stream(mx.cpu):
        yield


@pytest.fixture(scope="session")
def homes_root(tmp_path_factory):
    """Parent directory of the per-test home directories."""
    return tmp_path_factory.mktemp("h")


@pytest.fixture(scope="session")
def shared_tmp(tmp_path_factory, request):
    """A temporary directory that all workers of this run share."""
    base = tmp_path_factory.getbasetemp()
    return base.parent if hasattr(request.config, "workerinput") else base


@pytest.fixture
def tmp_path(tmp_path_factory, request):
    """Like pytest's fixture, which lists the directories of all earlier tests to choose a number."""
    name = re.sub(r"\W", "_", request.node.name)[:26]
    return tmp_path_factory.mktemp(f"{name}_{next(_TMP_PATH_IDS)}", numbered=False)


@pytest.fixture
def short_tmp_path():
    """A base folder for a nested pytest. Under `tmp_path`, the paths of its Unix sockets would be too long."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        yield folder


@pytest.fixture(autouse=True)
def no_earlier_fallbacks():
    """Forget what the engines of earlier tests in this process have reported."""
    if fallbacks := sys.modules.get("exo_cli.engine.inference.fallbacks"):
        fallbacks._fallbacks.clear()


@pytest.fixture(autouse=True)
def isolated_home(homes_root, monkeypatch):
    """Point HOME and EXO_HOME at a per-test directory, without creating it."""
    home = homes_root / str(next(_HOME_IDS))
    monkeypatch.chdir(".")  # Afterwards, return to this directory, which `exo node start` leaves.
    for name in [name for name in os.environ if name.startswith(("EXO_", "XDG_"))]:
        if not name.startswith("EXO_TEST_") and name not in {
            EMULATE_GPU_ENV,
            KERNEL_CACHE_VARIABLE,
            SCRIPTED_ENGINE_ENV,
        }:
            monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("OLLAMA_MODELS", str(home / ".ollama/models"))
    monkeypatch.setenv("EXO_HOME", str(home / "exo"))
    monkeypatch.setenv("EXO_ALLOW_SLEEP", "1")  # Leave the host's power management alone.
    monkeypatch.setenv("EXO_LLAMA_SERVER", "none")  # Ignore a llama-server on PATH.
    monkeypatch.setenv("EXO_SKIP_SPEED_PROBE", "1")
    monkeypatch.setenv("EXO_NODE_START_IDLE_TIMEOUT", "0")  # An on-demand node must not outlive its test.
    return home


@pytest.fixture
def inline_threads(monkeypatch):
    """Run `to_thread` calls in place. An autojump clock would otherwise jump while it waits for one."""

    async def run_sync(function, *args, **_options):
        await trio.lowlevel.checkpoint()
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)
