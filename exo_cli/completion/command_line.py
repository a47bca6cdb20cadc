"""Parse a command line against the command table, without validating it.

Shell completion, hints and the Ollama aliases share this parser. Completion cannot afford `dataclasses` or `re`.
"""

from exo_cli.completion.table import load_command_table

TYPE_CHECKING = False  # importing typing would slow down completion
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from typing import Any


class CommandLine:
    """The words after `exo`, or after the command whose table entry is `root`.

    Attributes:
        path: The names of the command and its subcommands.
        command: Their entry in the command table.
        arguments: The positional arguments, with any `--`.
        options: Each option's name and the words that set it, such as `("-o", ["-o", "json"])`.
        incomplete_option: The last word, if that is an option that lacks its value.
    """

    def __init__(self, argv: Sequence[str], root: dict[str, Any] | None = None) -> None:
        self.path: list[str] = []
        self.command = root or load_command_table()
        self.arguments: list[str] = []
        self.options: list[tuple[str, list[str]]] = []
        self.incomplete_option: str | None = None
        words = iter(argv)
        for word in words:
            if word == "--":  # All that follows is positional.
                self.arguments += [word, *words]
            elif word.startswith("-") and word.lstrip("-")[:1].isalpha():
                self.options.append(self._read_option(word, words))
            elif not self.arguments and word in self.command["commands"]:
                self.path.append(word)
                self.command = self.command["commands"][word]
            else:
                self.arguments.append(word)

    def _read_option(self, word: str, next_words: Iterator[str]) -> tuple[str, list[str]]:
        """Return the name and words of the option that starts with `word`, consuming its value if that is separate."""
        name = word.partition("=")[0] if word.startswith("--") else word[:2]  # --name=value or -nVALUE
        if word == name and self.value_kind(name) is not None:
            if (value := next(next_words, None)) is not None:
                return name, [word, value]
            self.incomplete_option = name
        return name, [word]

    @property
    def positional(self) -> list[str]:
        """The positional arguments, without the `--` that ends the options."""
        arguments = list(self.arguments)
        if "--" in arguments:
            arguments.remove("--")
        return arguments

    @property
    def option_words(self) -> list[str]:
        return [word for _, option in self.options for word in option]

    @property
    def words(self) -> list[str]:
        return [*self.path, *self.arguments, *self.option_words]

    def value_kind(self, name: str) -> Any:
        """Return the kind of an option's value, or None for a flag or an unknown option."""
        _, kind = self.command["options"].get(name, ("", None))
        return kind

    def spellings(self, name: str) -> set[str]:
        """Return an option's short, long and negated names (those with the same table entry), or none if unknown."""
        options = self.command["options"]
        return {other for other, row in options.items() if row == options.get(name)}
