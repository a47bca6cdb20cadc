"""Options and fixtures of the real-model tier. pytest collects it only when given its path: see `make test-models`."""

import shutil
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import mlx.core as mx
import pytest

from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache
from tests.models.nodes import Node


def pytest_addoption(parser):
    sizes = ("135m", "1.7b", "3b", "granite-moe", "granite-2b")
    group = parser.getgroup("real models")
    group.addoption("--models", choices=[*sizes, "all"], default="all", help="model to test")
    group.addoption("--model-cache", default="build/test-models", help="folder for downloads and generated GGUF files")
    group.addoption("--exo", default=str(Path(sys.executable).with_name("exo")), help="exo executable to test")


def pytest_configure():
    # The reference runs in this process and must not keep freed buffers from the runners.
    mx.set_cache_limit(0)


def pytest_terminal_summary(terminalreporter):
    terminalreporter.section("measurements")
    reports = [report for outcome in ("passed", "failed") for report in terminalreporter.getreports(outcome)]
    for report in sorted(reports, key=lambda report: report.nodeid):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{report.head_line.partition('[')[2].rstrip(']'):32} {name}: {value}")


@pytest.fixture(scope="session")
def model_cache(pytestconfig):
    return ModelCache(Path(pytestconfig.getoption("model_cache")).expanduser().resolve())


@pytest.fixture(scope="session")
def program(pytestconfig):
    name = pytestconfig.getoption("exo")
    if not (path := shutil.which(Path(name).expanduser())):
        pytest.exit(f"{name} is not an executable", returncode=pytest.ExitCode.USAGE_ERROR)
    return Path(path).absolute()


@pytest.fixture(scope="session")
def get_cluster(program, model_cache, tmp_path_factory):
    """A function that returns the nodes for a model size and engine, starting them on first use."""

    def start_node(env, peer=None, options=()):
        home = tmp_path_factory.mktemp("node")
        for folder in ("cache", "models"):  # Gigabytes of weights. The logs stay.
            stack.callback(shutil.rmtree, home / "exo" / folder, ignore_errors=True)
        node = stack.enter_context(Node(program, home, env, peer, options))
        (peer or node).exo("wait", f"node/{node.name}")
        [node.backends] = [item["backends"] for item in node.exo("node", "list") if item["node_id"] == node.id]
        return node

    @cache
    def get(size, engine, n_nodes, cpu_dtype):
        if engine == "llamacpp":
            return [start_node(require_llamacpp_env())]
        # exo downloads the small model itself, which covers its own store. It reads the large one from the cache.
        env = {} if size == "135m" else {"HF_HUB_CACHE": str(model_cache.hub)}
        others = get(size, engine, n_nodes - 1, cpu_dtype) if n_nodes > 1 else []
        options = ("--cpu-dtype", cpu_dtype) if cpu_dtype else ()
        return [*others, start_node(env, others[0] if others else None, options)]

    with ExitStack() as stack:
        yield lambda size, engine, n_nodes, cpu_dtype=None: get(size, engine, n_nodes, cpu_dtype)
