"""Refuse a command line that gives an option two values, where typer would silently keep the last one."""

from collections.abc import Sequence
from typing import Any

from typer.core import TyperOption

from exo_cli.api import Hint, Host, UsageError, quote

_GLOBAL_FLAGS = frozenset({"--color", "--endpoint", "--headers", "--output"})
"""The options that mean the same before and after a command's name."""


def check_single_value(flag: str, values: Sequence[str], *, is_comma_list: bool = False) -> None:
    """Raise UsageError unless all the values given to `flag` are the same text."""
    distinct_values = list(dict.fromkeys(values))
    if len(distinct_values) < 2:
        return
    first, second, *_ = distinct_values
    advice = f"give {flag} only once"
    if is_comma_list:
        advice = f"give one list: {flag} {quote(','.join(distinct_values))}"
    raise UsageError(f"{flag} takes one value, but got {first!a:.60} and {second!a:.60}", Hint.advice(advice))


def add_global_values(host: Host, flag: str, values: Sequence[str]) -> list[str]:
    """Record the values of a global option, and return all that it has had on this command line."""
    recorded_values = host.global_option_values.setdefault(flag, [])
    recorded_values.extend(values)
    return recorded_values


def install_repeat_check(command: Any, *, is_builtin: bool) -> None:
    """Make each command of a tree check its single-valued options before it applies any option."""
    typer_parse_args = command.parse_args

    def parse_args(ctx: Any, args: list[str]) -> Any:
        _check_repeats(ctx, args, is_builtin=is_builtin)
        return typer_parse_args(ctx, args)

    command.parse_args = parse_args
    for child in getattr(command, "commands", {}).values():
        install_repeat_check(child, is_builtin=is_builtin)


def _check_repeats(ctx: Any, args: list[str], *, is_builtin: bool) -> None:
    for option, values in _parse_all_values(ctx, args).items():
        flag = max(option.opts, key=len)
        # A plugin may define an `--output` of its own, which has nothing to do with exo's.
        is_defined_by_exo = is_builtin or getattr(option.callback, "__module__", None) == Host.__module__
        all_values = values
        if flag in _GLOBAL_FLAGS and is_defined_by_exo:
            all_values = add_global_values(Host.of(ctx), flag, values)
        if not option.is_flag:
            check_single_value(flag, all_values, is_comma_list="," in (option.metavar or ""))
        elif len(set(all_values)) > 1:
            negated_flag = max(option.secondary_opts, key=len)
            raise UsageError(f"{flag} cannot be used with {negated_flag}", Hint.advice("give only one of them"))


def _parse_all_values(ctx: Any, args: list[str]) -> dict[TyperOption, list[str]]:
    """Return every value of each single-valued option in `args`. A flag's value is `true` or `false`."""
    options = [param for param in ctx.command.get_params(ctx) if _is_single_valued(param)]
    parser = ctx.command.make_parser(ctx)
    for option in options:  # Declare each option again, as one that collects its values.
        if option.is_flag:
            parser.add_option(option, option.opts, option.name, action="append_const", const="true")
            parser.add_option(option, option.secondary_opts, option.name, action="append_const", const="false")
        else:
            parser.add_option(option, option.opts, option.name, action="append", nargs=option.nargs)
    parsed, _, _ = parser.parse_args(list(args))
    return {option: list(map(_format_value, parsed[option.name])) for option in options if option.name in parsed}


def _is_single_valued(parameter: object) -> bool:
    return isinstance(parameter, TyperOption) and not parameter.multiple and not parameter.count


def _format_value(value: str | tuple[str, ...]) -> str:
    """Return an option's value as text. A plugin's option may take several words."""
    return value if isinstance(value, str) else " ".join(map(quote, value))
