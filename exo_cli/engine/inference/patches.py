"""The ways in which engines alter MLX, mlx-lm, mlx-vlm and transformers. `exo_cli.compat.patches` lists each use."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

_MODEL_PACKAGES = ("mlx_lm.", "mlx_vlm.")
_originals: dict[tuple[object, str], Callable[..., Any]] = {}


def get_original(owner: object, name: str) -> Callable[..., Any]:
    """Return the library's own function, whether or not it has been replaced."""
    return _originals.setdefault((owner, name), getattr(owner, name))


def replace_function(owner: object, name: str, replacement: object) -> None:
    """Replace a library's function, also in the model modules that have already imported it by name."""
    get_original(owner, name)
    current = getattr(owner, name)
    setattr(owner, name, replacement)
    for module in _list_model_modules(len(sys.modules), next(reversed(sys.modules))):
        if vars(module).get(name) is current:
            setattr(module, name, replacement)


@lru_cache(maxsize=1)
def _list_model_modules(_n_modules: int, _last_import: str) -> list[ModuleType]:
    return [module for name, module in list(sys.modules.items()) if name.startswith(_MODEL_PACKAGES)]


@contextmanager
def replace_temporarily(owner: object, name: str, replacement: object) -> Iterator[None]:
    """Replace a library's function or method within a block."""
    previous = getattr(owner, name)
    replace_function(owner, name, replacement)
    try:
        yield
    finally:
        replace_function(owner, name, previous)


@contextmanager
def using_originals() -> Iterator[None]:
    """Undo all replaced functions within a block. The CPU's replacements compute at once, but MLX's own are lazy."""
    with ExitStack() as stack:
        for (owner, name), original in list(_originals.items()):
            if getattr(owner, name) is not original:
                stack.enter_context(replace_temporarily(owner, name, original))
        yield


def replace_class(module: object, new_class: type) -> None:
    """Give a loaded MLX module the methods of another class. It keeps its weights and its place in the model."""
    module.__class__ = new_class


def defer_package_init(name: str) -> bool:
    """Let a package's submodules be imported without its `__init__`. Return whether the package is installed.

    `__init__` runs on the first use of a name that it defines, so that other code can still import the package.
    """
    if name in sys.modules:
        return True
    if (spec := find_spec(name)) is None:
        return False
    package = sys.modules[name] = module_from_spec(spec)

    def initialize_and_get(attribute: str) -> object:
        is_probe = attribute.startswith("_") and attribute != "__version__"
        if is_probe or find_spec(f"{name}.{attribute}"):  # the import system asks before it imports a submodule
            raise AttributeError(attribute)
        run_package_init(package)
        return getattr(package, attribute)

    vars(package)["__getattr__"] = initialize_and_get
    return True


def run_package_init(package: ModuleType) -> None:
    """Run a package's `__init__` if it is still deferred."""
    spec = package.__spec__
    if spec and spec.loader and getattr(vars(package).get("__getattr__"), "__module__", None) == __name__:
        del vars(package)["__getattr__"]
        spec.loader.exec_module(package)


def restore_bytes_to_unicode() -> None:
    """Let tokenizer code written for transformers 4 import `bytes_to_unicode` from its old module."""
    from transformers.convert_slow_tokenizer import bytes_to_unicode
    from transformers.models.gpt2 import tokenization_gpt2

    vars(tokenization_gpt2).setdefault("bytes_to_unicode", bytes_to_unicode)
