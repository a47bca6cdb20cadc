"""Keeps released Python names working after a rename or a move. `table` lists them.

An import hook adds the old names to each module as it loads, so the modules themselves, and type checkers, see only
the current ones. Shell completion imports this package, so keep its imports cheap.
"""

from __future__ import annotations

import sys

from exo_cli.compat.table import MOVED_MODULES, RENAMED

TYPE_CHECKING = False  # importing typing would slow down completion
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType
    from typing import Any


def install_import_hook() -> None:
    """Apply the table to every module that is imported from now on."""
    sys.meta_path.insert(0, _Finder())


def adapt(implementation: object, protocol: type) -> None:
    """Add the current member names to a duck-typed object that implements `protocol` under its old names.

    A missing name is added to the object's class, as a property that forwards to the old name.
    """
    instance_dict = getattr(implementation, "__dict__", {})
    defined_names = {*dir(type(implementation)), *instance_dict}
    for old, new, _ in _iter_renames(protocol.__module__, protocol.__name__):
        if new in defined_names:
            # The new name exists. But if this instance overrides the method under its old name, the override must win.
            if callable(instance_dict.get(old)):
                instance_dict[new] = instance_dict[old]
            continue
        if old in defined_names or _provides_only_old_name(implementation, old, new):
            try:
                setattr(type(implementation), new, _forward_to(old))
            except TypeError:  # A built-in type, such as SimpleNamespace, is immutable, so patch the instance.
                setattr(implementation, new, getattr(implementation, old))


def _provides_only_old_name(implementation: object, old: str, new: str) -> bool:
    """Return whether an object has `old` but not `new`. Unlike `dir`, this sees what `__getattr__` provides."""
    return not hasattr(implementation, new) and hasattr(implementation, old)


class _Finder:
    """Finds moved modules under their old names, and hooks the loading of modules with renamed contents."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec for a module that moved or has renamed contents, or None to leave it to other finders."""
        if name in MOVED_MODULES:
            from importlib.machinery import ModuleSpec

            return ModuleSpec(name, _MovedModuleLoader())  # type: ignore[arg-type]  # Loader is slow to import
        if name in RENAMED:
            later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
            for finder in later_finders:
                if spec := finder.find_spec(name, path, target):
                    spec.loader = _AliasingLoader(spec.loader)  # type: ignore[assignment]  # duck-typed too
                    return spec
        return None


class _MovedModuleLoader:
    """Makes the old name refer to the same module object as the new one."""

    def create_module(self, _: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = _import(MOVED_MODULES[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """Serve `python -m OLD_NAME`, which a released node runs if it is upgraded while it is running."""
        program = f"import runpy; runpy.run_module({MOVED_MODULES[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(program, name, "exec")


class _AliasingLoader:
    """Wraps a module's loader to add the old names once the module has run."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        """Run the module, then add the old names of its globals and of its classes' members."""
        self._loader.exec_module(module)
        _alias_globals(module)
        class_names = {key.rpartition(".")[0] for key in RENAMED[module.__name__] if "." in key}  # "Class.old"
        for class_name in class_names:
            _alias_members(getattr(module, class_name), list(_iter_renames(module.__name__, class_name)))


def _import(name: str) -> ModuleType:
    __import__(name)
    return sys.modules[name]


def _iter_renames(module_name: str, class_name: str = "") -> Iterator[tuple[str, str, Mapping[str, str]]]:
    """Yield (old name, new name, renamed keywords) for the members of a class, or by default the module's globals."""
    for key, target in RENAMED.get(module_name, {}).items():
        owner, _, old = key.rpartition(".")
        if owner != class_name:
            continue
        if isinstance(target, str):
            yield old, target, {}
        else:
            new, keywords = target
            yield old, new, keywords


def _alias_globals(module: ModuleType) -> None:
    """Add a module `__getattr__` for old names. It is lazy, as a name's new module may import this one."""
    namespace = vars(module)
    original_getattr = namespace.get("__getattr__")
    renames = {old: (new, keyword_renames) for old, new, keyword_renames in _iter_renames(module.__name__)}

    def resolve(name: str) -> object:
        if name in renames:
            new, keyword_renames = renames[name]
            module_name, _, attribute = new.rpartition(":")  # "name" or "other.module:name"
            new_module = _import(module_name) if module_name else module
            namespace[name] = _make_alias(name, getattr(new_module, attribute), keyword_renames)
            return namespace[name]
        if name == "__all__":  # for `import *`
            return [key for key in namespace | renames if not key.startswith("_")]
        if original_getattr:
            return original_getattr(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    namespace["__getattr__"] = resolve
    if "__all__" in namespace:  # Export an old name wherever its new name is exported.
        namespace["__all__"] += [old for old, (new, _) in renames.items() if new in namespace["__all__"]]
    # `__getattr__` never runs for a name that still exists, with only its keywords renamed, so wrap those now.
    for name in renames.keys() & namespace.keys():
        resolve(name)


def _alias_members(cls: type, renames: Sequence[tuple[str, str, Mapping[str, str]]]) -> None:
    """Make a class's renamed members available under their old names, which a subclass may also override.

    Each rename has the old name, the new name, and a map from the method's old keyword arguments to its new ones.
    """
    for old, new, keyword_renames in renames:
        member = next((vars(base)[new] for base in cls.__mro__ if new in vars(base)), None)
        # The alias of a property or method runs this class's code directly. If the alias forwarded to `self.new`,
        # an override that calls `super().old()` would call itself.
        if type(member) is property:  # Copy it, so that its docstring can give the current name.
            doc = f"An alias of `{new}`. {member.__doc__ or ''}".strip()
            setattr(cls, old, property(member.fget, member.fset, member.fdel, doc))
        elif hasattr(member, "__get__"):  # a method or another descriptor
            setattr(cls, old, _make_alias(old, member, keyword_renames))
        else:  # a data attribute
            setattr(cls, old, _forward_to(new))
    _hook_subclasses(cls, renames)


def _hook_subclasses(cls: type, renames: Sequence[tuple[str, str, Mapping[str, str]]]) -> None:
    """Extend `cls.__init_subclass__`, so that an override under an old name applies to the new name too."""
    original_hook = vars(cls).get("__init_subclass__")

    def init_subclass(subclass: Any, /, **kwargs: object) -> None:
        if original_hook:
            original_hook.__get__(None, subclass)(**kwargs)  # Bind the classmethod to the subclass.
        else:
            super(cls, subclass).__init_subclass__(**kwargs)  # type: ignore[arg-type]  # mypy wants a literal class
        for old, new, keywords in renames:
            _apply_old_override(subclass, old, new, alias=vars(cls)[old])
            if keywords:
                _pass_old_keywords(subclass, new, keywords)

    cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment, method-assign]  # deliberate


def _apply_old_override(subclass: type, old: str, new: str, *, alias: object) -> None:
    """If `subclass` overrides a renamed member only under its old name, install the override under the new name too.

    `alias` is what the base class itself defines under the old name.
    """
    nearest_class = next(base for base in subclass.__mro__ if old in vars(base) or new in vars(base))
    if new in vars(nearest_class):  # The most derived definition already uses the new name.
        return
    override = vars(nearest_class)[old]
    if override is alias:  # The member is only inherited, not overridden.
        return
    if hasattr(override, "__get__"):  # a method or another descriptor
        setattr(subclass, new, override)
    else:  # Forward to a data attribute, since an instance may assign it under the old name.
        setattr(subclass, new, _forward_to(old))


def _pass_old_keywords(cls: type, name: str, old_to_new: Mapping[str, str]) -> None:
    """If the method `name` still declares old keyword names, wrap it so that callers can pass the current ones."""
    method = getattr(cls, name)
    code = getattr(method, "__code__", None)
    if code is None:  # It is not a Python function.
        return
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]  # Local variables follow them.
    new_to_old = {new: old for old, new in old_to_new.items() if old in parameters}
    if new_to_old:
        setattr(cls, name, _accept_keywords(method, new_to_old))


def _forward_to(name: str) -> property:
    return property(
        lambda self: getattr(self, name), lambda self, value: setattr(self, name, value), doc=f"An alias of `{name}`."
    )


def _make_alias(old_name: str, target: Any, old_to_new: Mapping[str, str]) -> Any:
    """Return the object to expose as `old_name`: `target` itself, or a wrapper if keywords were renamed.

    The wrapper accepts old and new keywords, and its docstring lists them. The signature goes into that docstring too,
    because `__signature__` would imply that the old keywords are invalid.
    """
    if not old_to_new:
        return target
    import inspect

    notes = [] if old_name == target.__name__ else [f"`{old_name}` is an alias of `{target.__name__}`."]
    notes += [f"The keyword `{old}` is an alias of `{new}`." for old, new in old_to_new.items()]
    paragraphs = [
        f"{target.__name__}{inspect.signature(target)}",
        inspect.cleandoc(target.__doc__ or ""),
        "\n".join(notes),
    ]
    alias = _accept_keywords(target, old_to_new)
    alias.__doc__ = "\n\n".join(filter(None, paragraphs))
    return alias


def _accept_keywords(function: Any, renames: Mapping[str, str]) -> Callable[..., object]:
    """Wrap a function so that the keyword arguments of each call are renamed according to `renames`."""

    def call(*args: object, **kwargs: object) -> object:
        return function(*args, **{renames.get(key, key): value for key, value in kwargs.items()})

    call.__name__ = function.__name__
    call.__qualname__ = function.__qualname__
    call.__doc__ = function.__doc__
    return call
