"""Nodes restore the prefixes that 0.3.0 saved in blocks, and continue them with the logprobs that it computed.

If a release expires saved prefixes on purpose, assert a miss for the affected cases instead.
"""

import hashlib
import json
import shutil
import sys
from contextlib import closing
from importlib.metadata import version

import pytest

from tests.compat.fixtures import V0_3, assert_same_logprobs, read_fixture, top_logprobs
from tests.e2e.cluster import Home

pytestmark = [
    pytest.mark.long,
    pytest.mark.cpu_path,
    pytest.mark.skipif(sys.platform != "linux", reason="these caches were saved by the CPU kernels"),
]
CASES = read_fixture("caches/prefixes.json", V0_3)
MODELS = V0_3 / "home" / "models"


def released_folder_key(model_dir, mode, corrections=(), adapter_dir=None):
    """Return the name that 0.3.0 gives a cache directory.

    It depends on the paths and times of the model's files and on library versions, so the formula is pinned instead of
    its result. The names and contents of the files in the directory are as released.
    """
    if adapter_dir is not None:
        mode += f", adapter {released_folder_key(adapter_dir, str(adapter_dir))}"
    stats = {path.resolve(): path.stat() for path in sorted(model_dir.glob("[!.]*.*"))}
    files = [(str(path), stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns) for path, stat in stats.items()]
    libraries = [version("mlx"), version("mlx-lm"), *corrections]
    return hashlib.sha256(json.dumps([files, libraries, mode]).encode()).hexdigest()[:32]


def write_model(folder, case):
    """Copy the released model with the case's config, and its adapter if it has one. Return both directories."""
    hidden = shutil.ignore_patterns(".*")
    model_dir = shutil.copytree(MODELS / "org--wide", folder / "model", ignore=hidden)
    (model_dir / "config.json").write_text(json.dumps(case["config"]))
    if not case["has_adapter"]:
        return model_dir, None
    return model_dir, shutil.copytree(MODELS / "org--tuned", folder / "adapter", ignore=hidden)


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    alpha, beta = (Home(root / name, root / f"{name}-scratch", forks=True) for name in ("alpha", "beta"))
    with closing(alpha), closing(beta):
        alpha.start("--save-prefixes", "1GB", name="alpha")
        beta.start("--save-prefixes", "1GB", name="beta", peer=alpha)
        yield {"alpha": alpha, "beta": beta}


@pytest.mark.parametrize("name", CASES)
def test_first_request_restores_the_prefix(homes, tmp_path, name):
    case, alpha = CASES[name], homes["alpha"]
    model_dir, adapter_dir = write_model(tmp_path.resolve(), case)
    for node, mode in case["modes"].items():
        key = released_folder_key(model_dir, mode, case["corrections"], adapter_dir)
        shutil.copytree(V0_3 / "caches" / "prefixes" / name / node, homes[node].path / "cache" / "prefixes" / key)
    try:
        alpha.exo("place", model_dir, *case["options"], *(("--adapter", adapter_dir) if adapter_dir else ())).ok()
        logprobs, usage = top_logprobs(alpha, adapter_dir or model_dir, case["prompt"])
    finally:
        alpha.clear()
    assert usage["cached_tokens"] == case["cached_tokens"]
    assert_same_logprobs(logprobs, case["logprobs"])
