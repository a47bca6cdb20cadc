"""Prefixes that were saved without a cache salt may be a guest's, so the owner does not restore them."""

import hashlib
import json
import shutil
import sys
from contextlib import closing
from importlib.metadata import version

import pytest

from tests.compat.fixtures import V0_3, V0_4, V0_5, read_fixture, top_logprobs
from tests.e2e.cluster import Home
from tests.engine.inference.llamacpp_env import LLAMACPP_DIR, require_llamacpp_env

pytestmark = [
    pytest.mark.long,
    pytest.mark.cpu_path,
    pytest.mark.skipif(sys.platform != "linux", reason="these caches were saved by the CPU kernels"),
]
CASES = [pytest.param(V0_4, "llama", id="mlx"), pytest.param(V0_5, "llamacpp", id="llamacpp")]
MODELS = V0_3 / "home" / "models"


def released_key(model, mode):
    """Return the name that releases up to 0.7.0 give a cache directory.

    It depends on the paths and times of the model's files and on library versions, so the formula is pinned instead of
    its result.
    """
    stats = {path: path.stat() for path in ([model] if model.is_file() else sorted(model.glob("[!.]*.*")))}
    files = [(str(path), stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for path, stat in stats.items()]
    parts = ["llama.cpp", files, mode] if model.is_file() else [files, [version("mlx"), version("mlx-lm")], mode]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


@pytest.mark.parametrize(("release", "name"), CASES)
def test_unsalted_prefix_is_not_restored(tmp_path, release, name):
    case, folder = read_fixture("caches/prefixes.json", release)[name], tmp_path.resolve()
    if "gguf" in case:
        require_llamacpp_env()
        model = shutil.copyfile(release / "caches" / case["gguf"], folder / case["gguf"])
    else:
        model = shutil.copytree(MODELS / "org--wide", folder / "model", ignore=shutil.ignore_patterns(".*"))
        (model / "config.json").write_text(json.dumps(case["config"]))
    with closing(Home(folder / "alpha", folder / "scratch", forks=True)) as home:
        home.environment |= {"PYTHONPATH": str(LLAMACPP_DIR), "EXO_LLAMA_SERVER": "wheel"}
        home.start("--save-prefixes", "1GB", name="alpha")
        saved = home.path / "cache" / "prefixes" / released_key(model, case["modes"]["alpha"])
        shutil.copytree(release / "caches" / "prefixes" / name / "alpha", saved)
        home.exo("place", model, *case["options"]).ok()
        _, usage = top_logprobs(home, model, case["prompt"])
    assert usage["cached_tokens"] == 0
