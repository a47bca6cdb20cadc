"""The description of an option, which `placement_options` and `sampling_options` attach to the fields of a class."""

from dataclasses import dataclass, replace
from inspect import get_annotations
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

from exo_cli.engine.core.lib.units import format_duration

HelpGroup = Literal["Model", "Sharding", "Scheduling", "Response", "Sampling"]


@dataclass(frozen=True, slots=True)
class Option:
    """The description of one option. `collect_options` fills in `value_type`, and a literal's `choices`.

    Attributes:
        flag: The long flag. Without its dashes, it is also the key in placement files and in `config.toml`.
        metavar: The value's placeholder, which also selects its syntax: `MODEL`, `TIME`, `NODE,NODE`, `NODE=N,...`.
        keywords: Values of a `MODEL` option that do not name a model.
        in_files: Whether placement files accept the option.
        always_stored: Whether JSON has the option even at its default.
    """

    flag: str
    help: str
    group: HelpGroup = "Model"
    metavar: str | None = None
    default: object = None
    default_help: str | None = None
    choices: tuple[object, ...] = ()
    keywords: tuple[str, ...] = ()
    minimum: int | None = None
    exclusive_minimum: int | None = None
    maximum: int | None = None
    in_files: bool = True
    always_stored: bool = False
    value_type: type = str

    def is_set(self, value: object) -> bool:
        return value is not None and value != self.default

    def describe_default(self) -> str | None:
        return self.default_help

    def flag_for(self, value: object) -> str:
        return self.flag.replace("--", "--no-") if value is False else self.flag

    def format(self, value: Any) -> list[str]:
        """Return the command-line arguments that set this option to `value`."""
        if self.value_type is bool:
            return [self.flag_for(value)]
        if self.value_type is tuple:
            return [self.flag, ",".join(value)]
        return [self.flag, format_duration(value) if self.metavar == "TIME" else str(value)]


def collect_options(scope: type) -> dict[str, Option]:
    """Return the `Option` of each `Annotated` field that a class declares or inherits, by field name."""
    options: dict[str, Option] = {}
    for base in reversed(scope.__mro__):
        for key, annotation in get_annotations(base).items():
            for metadata in getattr(annotation, "__metadata__", ()):
                if isinstance(metadata, Option):
                    options[key] = _fill_type_and_choices(metadata, annotation.__origin__)
    return options


def _fill_type_and_choices(option: Option, annotation: Any) -> Option:
    """Return a copy of `option` with the `value_type`, and any `choices`, that its field's type annotation implies."""
    if get_origin(annotation) in {Union, UnionType}:
        annotation = get_args(annotation)[0]  # The `T` of `T | None`.
    if get_origin(annotation) is Literal:
        choices = get_args(annotation)
        return replace(option, value_type=type(choices[0]), choices=choices)
    container_type = get_origin(annotation)  # `tuple` for `tuple[str, ...]`, and None for a plain type such as `int`.
    return replace(option, value_type=container_type or annotation)
