"""Finding the library that implements a model type."""

from types import SimpleNamespace

from exo_cli.engine.system.hardware import supports_architecture
from exo_cli.engine.system.software import model_libraries


def test_running_node_sees_installed_and_upgraded_libraries(tmp_path, monkeypatch):
    def find_spec(library):
        root = tmp_path / library
        return SimpleNamespace(submodule_search_locations=[str(root)]) if root.exists() else None

    def install(library, module):
        for file in (tmp_path / library / "models" / module, tmp_path / library / "utils.py"):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()

    monkeypatch.setattr(model_libraries, "find_spec", find_spec)
    install("mlx_lm", "llama.py")
    assert not supports_architecture("new_lm")
    assert not supports_architecture("new_vlm")
    install("mlx_lm", "new_lm.py")
    install("mlx_vlm", "new_vlm/__init__.py")
    assert supports_architecture("new_lm")
    assert supports_architecture("new_vlm")
