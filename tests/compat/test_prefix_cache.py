"""A node finds and reuses a prefix cache that the release saved."""

import hashlib
import json
import shutil
from contextlib import closing
from importlib.metadata import version

import pytest

from exo_cli.engine.inference.mlx.device import on_gpu
from tests.compat.fixtures import RELEASE, V0_2, read_fixture
from tests.e2e.cluster import Home


def released_folder_key(model_dir, mode):
    """The key depends on file times and library versions, so the formula is pinned instead of its result."""
    files = [(path.name, path.stat().st_size, path.stat().st_mtime_ns) for path in sorted(model_dir.glob("*.*"))]
    return hashlib.sha256(json.dumps([files, [version("mlx"), version("mlx-lm")], mode]).encode()).hexdigest()[:32]


@pytest.mark.long
@pytest.mark.parametrize(
    ("release", "folders"),
    [(RELEASE, ("prefixes", "prefixes-kernels")), (V0_2, ("prefixes",))],
    ids=["579156e", "f07effbc"],
)
def test_first_request_hits_the_cache(tmp_path, release, folders):
    if release == V0_2 and on_gpu():
        pytest.skip("this cache was saved by the fast CPU kernels")
    model_dir = shutil.copytree(RELEASE / "home" / "models" / "org--tiny", tmp_path / "tiny")
    with closing(Home(tmp_path / "home", tmp_path / "scratch", forks=True)) as home:
        for mode, folder in zip(read_fixture("caches/prefix-modes.json", release), folders, strict=True):
            key = released_folder_key(model_dir, mode)
            shutil.copytree(release / "caches" / folder, home.path / "cache" / "prefixes" / key)
        home.start("--save-prefixes", "1GB")
        chat = home.exo("chat", "-m", model_dir, "--max-tokens", 1, "-o", "json", "a shared prefix " * 6, seconds=90)
    usage = chat.ok().item["usage"]
    assert usage["cached_tokens"] > usage["prompt_tokens"] // 2
