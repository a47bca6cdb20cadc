"""Build command lines for exo, which refuses an option that is given two values."""

from collections.abc import Sequence


def add_defaults(options: Sequence[object], *defaults: Sequence[object]) -> list[object]:
    """Return `options` after each default, such as `("--engine", "mlx")`, whose flag they neither set nor negate."""
    given_names = {_read_option_name(word) for word in options}
    words = list[object]()
    for default in defaults:
        if _read_option_name(default[0]) not in given_names:
            words.extend(default)
    return [*words, *options]


def _read_option_name(word: object) -> str:
    return str(word).partition("=")[0].replace("--no-", "--", 1)
