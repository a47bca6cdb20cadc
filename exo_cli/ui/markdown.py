"""Render a model's Markdown with rich, without losing any of its text."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import ClassVar, NamedTuple

from markdown_it import MarkdownIt
from markdown_it.token import Token
from rich import markdown
from rich.console import Console, ConsoleOptions, RenderResult
from rich.syntax import Syntax
from rich.table import Table
from rich.text import Text

from exo_cli.ui.rich_console import RichConsole

# HTML and links stay as written: rich would drop `<T>`, a link could hide its target, and entities and URLs would
# decode to control characters after the text was sanitized. So do backslashes, which paths, regexes and LaTeX need.
_PARSER = (
    MarkdownIt("commonmark", {"html": False})
    .enable(["strikethrough", "table"])
    .disable(["autolink", "entity", "escape", "image", "link", "reference"])
)


class Block(NamedTuple):
    """A top-level Markdown block, which starts at line `start` of its document."""

    start: int
    source: str
    tokens: list[Token]

    @property
    def has_table(self) -> bool:
        """Whether the block contains a table, whose layout can change with every row."""
        return any(token.type == "table_open" for token in self.tokens)


def parse_blocks(source: str) -> list[Block]:
    """Split a sanitized document into its top-level blocks."""
    lines = source.split("\n")
    blocks = list[Block]()
    for token in _PARSER.parse(source):
        if token.level == 0 and token.map is not None:  # This token opens a top-level block; `map` is its line range.
            start, end = token.map
            blocks.append(Block(start, "\n".join(lines[start:end]), []))
        _restore_literals(token.children or ())
        blocks[-1].tokens.append(token)
    return blocks


def _restore_literals(tokens: Sequence[Token]) -> None:
    """Edit inline tokens in place, so that line breaks are kept and false emphasis markers are shown as text.

    A marker is false if it belongs to code, arithmetic or a glob: `__init__`, `2*3*4`, `a/*/*.o`.
    """
    is_literal_stack: list[bool] = []  # One entry per open marker, whose closing marker must be treated alike.
    previous_char = ""
    for index, token in enumerate(tokens):
        if token.type == "softbreak":
            token.type = "hardbreak"
        elif token.tag in {"em", "strong"}:
            is_opening = token.nesting == 1
            if is_opening:
                follows_operand = re.match(r"[A-Za-z0-9)/\\]", previous_char) is not None  # as in `2*3` or `a/*`
                starts_glob = token.markup == "*" and tokens[index + 1].content.startswith((".", "/"))  # as in `*.o`
                is_dunder = token.markup == "__"
                is_literal = is_dunder or follows_operand or starts_glob
                is_literal_stack.append(is_literal)
            else:
                is_literal = is_literal_stack.pop()
            if is_literal:
                token.type = "text"
                token.content = token.markup
        previous_char = token.content[-1:]


def render_block(console: RichConsole, block: Block) -> list[Text]:
    """Render a block, or show its source if rendering would lose text. Only code may be wider than the console."""
    document = _Document("")
    document.parsed = block.tokens
    lines = console.to_lines(document)
    has_code = any(token.type == "fence" for token in block.tokens)
    has_text = any(line.plain for line in lines)
    has_code_lines = has_code and len(lines) > 0  # In code, even blank lines count as content.
    has_content = has_text or has_code_lines
    if not has_content or _has_lost_text(block, lines):
        lines = _render_source(console, block.source, has_code=has_code)
    return _strip_blank_lines(lines)


def _has_lost_text(block: Block, lines: list[Text]) -> bool:
    """Return whether any letter or digit occurs less often in the rendered `lines` than in the block's source.

    Markdown discards some text, such as surplus table cells, deep nesting, and the number in the answer "42.".
    """
    # The language of a code fence is never shown, but does not count as lost.
    fence_labels = [token.info.strip() for token in block.tokens if token.type == "fence"]
    languages = [re.sub(r"[^\w+#.-].*", "", label) for label in fence_labels]  # "c++ title=demo" becomes "c++".
    source_counts = _count_alphanumerics([block.source])
    rendered_counts = _count_alphanumerics([*languages, *(line.plain for line in lines)])
    return any(rendered_counts[character] < count for character, count in source_counts.items())


def _render_source(console: RichConsole, source: str, *, has_code: bool) -> list[Text]:
    if has_code:  # Code is never wrapped.
        return [Text(line) for line in source.expandtabs(4).split("\n")]
    return console.to_lines(Text(source))


def _strip_blank_lines(lines: list[Text]) -> list[Text]:
    filled = [index for index, line in enumerate(lines) if line]
    return lines[filled[0] : filled[-1] + 1] if filled else []


def _count_alphanumerics(texts: Iterable[str]) -> Counter[str]:
    return Counter(filter(str.isalnum, "".join(texts)))


class _Heading(markdown.Heading):
    """A left-aligned heading."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield self.text


class _CodeBlock(markdown.CodeBlock):
    """Highlighted code without padding or added line breaks, so that it can be copied."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        code = Syntax("", self.lexer_name, theme="ansi_dark").highlight(self.text.plain.expandtabs(4))
        code.rstrip()
        if options.max_width < console.width:  # an enclosing list or quote would crop long lines
            code.no_wrap = False
            yield code
        else:
            yield from code.render(console, end="\n")


class _ListItem(markdown.ListItem):
    """An item that keeps the number it was written with, and whose layout does not depend on later items."""

    number = 0

    @classmethod
    def create(cls, markdown: markdown.Markdown, token: Token) -> "_ListItem":
        item = cls()
        item.number = int(token.info or 0)
        return item

    def render_number(self, console: Console, options: ConsoleOptions, number: int, last_number: int) -> RenderResult:
        """Render a numbered item with its own number, ignoring the `number` and `last_number` that rich computes."""
        grid = Table.grid()
        grid.add_column(no_wrap=True)
        grid.add_column(overflow="fold", ratio=1)
        grid.expand = True
        grid.add_row(Text(f"{self.number:>2}. ", "cyan"), self.elements)
        yield grid


class _Table(markdown.TableElement):
    """A table that wraps long words instead of truncating them."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            if isinstance(table, Table):
                for column in table.columns:
                    column.overflow = "fold"
            yield table


class _Document(markdown.Markdown):
    elements: ClassVar[dict[str, type[markdown.MarkdownElement]]] = {
        **markdown.Markdown.elements,
        "heading_open": _Heading,
        "fence": _CodeBlock,
        "code_block": _CodeBlock,
        "list_item_open": _ListItem,
        "table_open": _Table,
    }
