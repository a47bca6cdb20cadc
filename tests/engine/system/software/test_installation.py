"""Install hints name the real source and installer."""

import json
import sys

import pytest

from exo_cli.engine.client.endpoint import decode_error
from exo_cli.engine.system.gpu import nvidia
from exo_cli.engine.system.software.installation import backend_install_command, install_command, reinstall_command

GIT = {"url": "https://example.org/x.git", "vcs_info": {"vcs": "git", "requested_revision": "v1"}}


@pytest.fixture
def install(tmp_path, monkeypatch):
    def write_metadata(installer, origin):
        info = tmp_path / "exo_cli-1.dist-info"
        info.mkdir()
        (info / "METADATA").write_text("Name: exo-cli\nVersion: 1\n")
        (info / "INSTALLER").write_text(f"{installer}\n")
        if origin:
            (info / "direct_url.json").write_text(json.dumps(origin))
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setattr(sys, "prefix", str(tmp_path))
        monkeypatch.setattr(sys, "executable", "/env/python")

    return write_metadata


def test_node_hint_uses_the_git_url(install):
    install("pip", GIT)
    assert decode_error({"hints": ["pip install 'exo-cli[llamacpp]'", "exo doctor"]}).hints == (
        "/env/python -m pip install 'exo-cli[llamacpp] @ git+https://example.org/x.git@v1'  # then restart the node",
        "exo doctor",
    )


def test_editable_install_stays_editable(install, tmp_path):
    source = tmp_path / "my source"
    source.mkdir()
    install("uv", {"url": source.as_uri(), "dir_info": {"editable": True}})
    assert install_command("cpu") == f"uv pip install --python /env/python --editable '{source}[cpu]'"


@pytest.mark.parametrize("origin", [None, {"url": "file:///deleted/exo_cli.whl"}])
def test_unknown_source_never_falls_back_to_pypi(install, origin):
    install("pip", origin)
    assert install_command("cpu") == "cd PATH/TO/exo-cli && /env/python -m pip install '.[cpu]'"


def test_pipx_reinstall_uses_runpip(install, tmp_path):
    install("pip", {"url": tmp_path.as_uri()})
    (tmp_path / "pipx_metadata.json").touch()
    assert reinstall_command() == f"pipx runpip {tmp_path.name} install --force-reinstall {tmp_path}"


@pytest.mark.parametrize(("extra", "expected"), [("llamacpp", "cpu,llamacpp,serve"), ("cuda", "cuda,serve")])
def test_uv_tool_keeps_extras_and_plugins(install, tmp_path, extra, expected):
    install("uv", {"url": tmp_path.as_uri()})
    (tmp_path / "uv-receipt.toml").write_text(
        '[tool]\nrequirements = [{name = "exo-cli", extras = ["cpu", "serve"]}, {name = "exo-x", specifier = ">=2"}]'
    )
    (plugin := tmp_path / "exo_added-1.dist-info").mkdir()
    (plugin / "METADATA").write_text("Name: exo_added\nVersion: 1\n")
    (plugin / "entry_points.txt").write_text("[exo.commands.v1]\nadded = exo_added:app\n")
    assert install_command(extra) == f"uv tool install --with 'exo-x>=2' --with exo-added '{tmp_path}[{expected}]'"


def test_cuda_replaces_only_the_backend_of_the_extra_all(install, tmp_path):
    install("uv", {"url": tmp_path.as_uri()})
    (tmp_path / "uv-receipt.toml").write_text('[tool]\nrequirements = [{name = "exo-cli", extras = ["all"]}]')
    assert install_command("cuda") == f"uv tool install '{tmp_path}[cuda,multimodal,serve]'"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a choice of backends")
@pytest.mark.parametrize(
    ("build", "is_loaded", "cards", "expected"),
    [
        ("mlx_cuda_13", False, [], "nvidia-smi"),
        ("mlx_cuda_12", True, [], "nvidia-smi"),
        ("mlx_cuda_12", True, [(7, 5)], "[cuda]"),
        ("mlx_cuda_12", True, [(6, 1)], "[cpu]"),
        ("mlx_cpu", True, [(7, 0)], "[cpu]"),
        ("mlx_cpu", False, [], "[cpu]"),
    ],
)
def test_backend_suits_the_driver_and_the_card(install, tmp_path, monkeypatch, build, is_loaded, cards, expected):
    (info := tmp_path / f"{build}-1.dist-info").mkdir()
    (info / "METADATA").write_text(f"Name: {build}\nVersion: 1\n")
    install("pip", None)
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setattr(nvidia, "has_nvidia_driver", lambda: is_loaded)
    cards = [nvidia.NvidiaCard("GPU-a", "", None, None, "Card", capability) for capability in cards]
    monkeypatch.setattr(nvidia, "list_nvidia_cards", lambda: cards)
    assert expected in backend_install_command()
