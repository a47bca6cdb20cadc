"""Fixtures of the tests on real weights. `make test` loads this file too, so it imports no large library."""

import shutil
from contextlib import ExitStack
from functools import cache

import pytest

from tests.e2e.cluster import PROGRAM
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.nodes import Node


@pytest.fixture(scope="session")
def model_cache():
    from tests.models.model_cache import ModelCache

    return ModelCache()


@pytest.fixture(scope="module")
def get_cluster(model_cache, tmp_path_factory):
    """A function that returns the nodes for an engine, starting them on first use.

    They read published models from the model cache. With `downloads`, they fetch them from the Hub instead.
    """

    def start_node(env, peer=None, options=()):
        home = tmp_path_factory.mktemp("node")
        for folder in ("cache", "models"):  # Gigabytes of weights. The logs stay.
            stack.callback(shutil.rmtree, home / "exo" / folder, ignore_errors=True)
        node = stack.enter_context(Node(PROGRAM, home, env, peer, options))
        (peer or node).exo("wait", f"node/{node.name}")
        [node.backends] = [item["backends"] for item in node.exo("node", "list") if item["node_id"] == node.id]
        return node

    @cache
    def start_nodes(engine, n_nodes, cpu_dtype, downloads):
        if engine == "llamacpp":
            return [start_node(require_llamacpp_env())]
        env = {} if downloads else {"HF_HUB_CACHE": str(model_cache.hub)}
        others = start_nodes(engine, n_nodes - 1, cpu_dtype, downloads) if n_nodes > 1 else []
        options = ("--cpu-dtype", cpu_dtype) if cpu_dtype else ()
        return [*others, start_node(env, others[0] if others else None, options)]

    def get(engine, n_nodes=1, cpu_dtype=None, *, downloads=False):
        return start_nodes(engine, n_nodes, cpu_dtype, downloads)

    with ExitStack() as stack:
        yield get
