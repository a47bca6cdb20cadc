"""The ways in which engines alter MLX, mlx-lm, mlx-vlm and transformers. `patch_registry` lists each use."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, lru_cache, wraps
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any, cast

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.inference import EngineError
from exo_cli.engine.system.software.pins import check_pinned_version

Method = Callable[..., Any]
"""A bound method."""
Override = Callable[..., Any]
"""A function `(self, inner, *args, **kwargs)` that runs in place of a method. `inner` is the `Method` beneath it."""

_MODEL_PACKAGES = ("mlx_lm.", "mlx_vlm.")
_originals: dict[tuple[object, str], Callable[..., Any]] = {}


def require_pinned_version(package: str) -> None:
    """Raise a permanent EngineError unless a library has the version that its patches are written for."""
    try:
        check_pinned_version(package)
    except FailedError as error:
        raise EngineError(f"{error.message}: {error.hints[0]}", "no_backend") from None


def get_original(owner: object, name: str) -> Callable[..., Any]:
    """Return the library's own function, whether or not it has been replaced."""
    return _originals.setdefault((owner, name), getattr(owner, name))


def replace_function(owner: object, name: str, replacement: object) -> None:
    """Replace a library's function, also in the model modules that have already imported it by name."""
    current = getattr(owner, name)
    _originals.setdefault((owner, name), current)  # The first replacement records the library's own function.
    setattr(owner, name, replacement)
    imports_fingerprint = (len(sys.modules), next(reversed(sys.modules)))  # This changes whenever a module is imported.
    for module in _list_model_modules(cache_key=imports_fingerprint):
        if vars(module).get(name) is current:
            setattr(module, name, replacement)


@lru_cache(maxsize=1)
def _list_model_modules(cache_key: tuple[int, str]) -> list[ModuleType]:
    """List the imported modules of mlx-lm and mlx-vlm. The list is reused until `cache_key` changes."""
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
    """Restore the libraries' own functions within a block. MLX's are lazy, while our CPU replacements are eager."""
    with ExitStack() as stack:
        for (owner, name), original in list(_originals.items()):
            if getattr(owner, name) is not original:
                stack.enter_context(replace_temporarily(owner, name, original))
        yield


def replace_class(module: object, new_class: type) -> None:
    """Give a loaded MLX module the methods of another class. It keeps its weights and its place in the model."""
    module.__class__ = new_class


def override_method(instance: object, name: str, override: Override, *, innermost: bool = False) -> None:
    """Make one object run `override` for a method, such as a layer's `__call__`. Other instances are unaffected.

    Overrides stack: the latest runs first, and its `inner` is the one before it. With `innermost`, the override goes
    beneath the earlier ones instead, and its `inner` is the library's method.

    The object gets a subclass with the same name, so its weights and their paths stay as they are. Subclasses are
    cached by `override`: pass a module-level function, and keep its settings in attributes of the object.
    """
    derive = _insert_innermost if innermost else _create_subclass
    replace_class(instance, derive(instance.__class__, name, override))


@cache
def _create_subclass(base: type, method_name: str, override: Override) -> type:
    """Return a subclass of `base` with the same name, whose method calls `override(self, inherited_method, ...)`."""

    @wraps(getattr(base, method_name))  # `inspect.signature` still shows the library's parameters.
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        inherited_method = getattr(super(subclass, self), method_name)  # `subclass` is created below, before any call.
        return override(self, inherited_method, *args, **kwargs)

    # `_insert_innermost` reads `_exo_override` to recreate this subclass on top of another base.
    members = {method_name: method, "__module__": base.__module__, "_exo_override": (method_name, override)}
    subclass: Any = type(base.__name__, (base,), members)
    return cast("type", subclass)


def _insert_innermost(current: type, name: str, override: Override) -> type:
    """Return a class like `current`, in which `override` runs after all existing overrides.

    Each override is one subclass, which records its method name and function in `_exo_override`. The chain of
    subclasses is rebuilt: `Library <- A <- B` becomes `Library <- override <- A <- B`.
    """
    own_override = vars(current).get("_exo_override")
    if own_override is None:  # `current` is the library's class.
        return _create_subclass(current, name, override)
    own_name, own_function = own_override
    new_base = _insert_innermost(current.__bases__[0], name, override)
    return _create_subclass(new_base, own_name, own_function)


def defer_package_init(name: str) -> bool:
    """Let a package's submodules be imported without its `__init__`. Return whether the package is installed.

    `__init__` runs on the first use of a name that it defines, so that other code can still import the package.
    """
    if name in sys.modules:
        return True
    if (spec := find_spec(name)) is None:
        return False
    package = module_from_spec(spec)
    sys.modules[name] = package

    def initialize_and_get(attribute: str) -> object:
        """Run `__init__` and return the attribute. Introspection and imports of submodules do not trigger this."""
        is_introspection = attribute.startswith("_") and attribute != "__version__"
        if is_introspection or find_spec(f"{name}.{attribute}"):  # An import first looks for a submodule here.
            raise AttributeError(attribute)
        run_package_init(package)
        return getattr(package, attribute)

    vars(package)["__getattr__"] = initialize_and_get
    return True


def run_package_init(package: ModuleType) -> None:
    """Run a package's `__init__` if `defer_package_init` has deferred it and it has not run yet."""
    spec = package.__spec__
    # A deferred package has a `__getattr__` that was defined in this module. Other packages may define their own.
    getattr_hook = vars(package).get("__getattr__")
    is_deferred = getattr(getattr_hook, "__module__", None) == __name__
    if spec and spec.loader and is_deferred:
        del vars(package)["__getattr__"]
        spec.loader.exec_module(package)


def restore_bytes_to_unicode() -> None:
    """Let tokenizer code written for transformers 4 import `bytes_to_unicode` from its old module."""
    from transformers.convert_slow_tokenizer import bytes_to_unicode
    from transformers.models.gpt2 import tokenization_gpt2

    vars(tokenization_gpt2).setdefault("bytes_to_unicode", bytes_to_unicode)
