"""Turn declared options into the parameters of a typer command."""

import inspect
from collections.abc import Callable
from typing import Annotated, Any, Literal, get_args, get_type_hints

import typer

from exo_cli.engine.core.options import HelpGroup, Option
from exo_cli.engine.core.placement_options import options_of


def with_option_flags[CommandT: Callable[..., None]](*scopes: type) -> Callable[[CommandT], CommandT]:
    """Decorate a command with a flag for each field of the classes `scopes`. `**flags` gets the values.

    A field is annotated with an `Option`, or else with a `typer.Option`, whose default is then None.
    """

    def decorate(command: CommandT) -> CommandT:
        declared = inspect.signature(command).parameters.values()
        parameters = [parameter for parameter in declared if parameter.kind is not parameter.VAR_KEYWORD]
        for scope in scopes:
            parameters += _build_parameters(scope)
        vars(command)["__signature__"] = inspect.Signature(parameters)  # typer reads it
        return command

    return decorate


def _build_parameters(scope: type) -> list[inspect.Parameter]:
    keyword_only = inspect.Parameter.KEYWORD_ONLY
    options = options_of(scope)
    group_order = get_args(HelpGroup)
    parameters = []
    for key in sorted(options, key=lambda key: group_order.index(options[key].group)):
        option = options[key]
        default = None if option.value_type is tuple else option.default
        parameters.append(inspect.Parameter(key, keyword_only, default=default, annotation=build_annotation(option)))
    for key, annotation in get_type_hints(scope, include_extras=True).items():
        if key not in options:
            parameters.append(inspect.Parameter(key, keyword_only, default=None, annotation=annotation))
    return parameters


def build_annotation(option: Option) -> Any:
    """Build the typer annotation of an option. Lists and durations arrive as text, to be parsed later."""
    is_list = option.value_type is tuple
    is_duration = option.metavar == "TIME"
    value_type: Any = str if is_list or is_duration else option.value_type
    if option.choices:
        value_type = Literal[option.choices]
    can_be_negated = option.value_type is bool and option.default is not False  # Off by default needs no --no-... form.
    declaration = f"{option.flag}/{option.flag_for(False)}" if can_be_negated else option.flag  # --x/--no-x, or --x
    help_text = option.help
    callback = None
    if option.exclusive_minimum is not None:  # typer's bounds are inclusive.
        help_text += f" Greater than {option.exclusive_minimum}."
        callback = _build_lower_bound_check(option.exclusive_minimum)
    typer_option = typer.Option(
        declaration,
        help=help_text,
        metavar=option.metavar,
        min=option.minimum,
        max=option.maximum,
        callback=callback,
        show_default=option.describe_default() or True,
        rich_help_panel=f"{option.group} options",
    )
    return Annotated[value_type, typer_option]


def _build_lower_bound_check(bound: int) -> Callable[[float | None], float | None]:
    def check(value: float | None) -> float | None:
        if value is not None and value <= bound:
            raise typer.BadParameter(f"must be greater than {bound}")
        return value

    return check
