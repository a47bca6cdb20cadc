"""Render a model's Markdown with rich, without losing any of its text.

Code may come without a fence, so headings, lists, quotes, rules and code spans keep their markers.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import ClassVar, NamedTuple

from markdown_it import MarkdownIt
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline, backtick
from markdown_it.token import Token
from rich import markdown
from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import Segment
from rich.syntax import Syntax
from rich.table import Table
from rich.text import Text

from exo_cli.ui.rich_console import RichConsole


def _keep_block_markers(state: StateCore) -> None:
    """Give blocks back the markers and indentation that the block parser has removed."""
    lines = state.src.split("\n")
    for index, token in enumerate(state.tokens):
        if token.map is None:
            continue
        source = "\n".join(lines[slice(*token.map)])
        if token.level == 0 and token.type in {"hr", "code_block"}:
            token.type = "code_block"
            token.content = source
        elif token.level == 0 and token.type in {"heading_open", "paragraph_open"}:
            state.tokens[index + 1].content = source
        elif token.type == "heading_open":
            state.tokens[index + 1].content = source[source.index("#") :]


def _parse_code_span(state: StateInline, silent: bool) -> bool:
    """Parse a code span, with its backticks and line breaks."""
    start, n_tokens = state.pos, len(state.tokens)
    is_match = backtick(state, silent)
    if len(state.tokens) > n_tokens:
        state.tokens[-1].content = state.src[start : state.pos]
    return is_match


# HTML and links stay as written: rich would drop `<T>`, a link could hide its target, and entities and URLs would
# decode to control characters after the text was sanitized. So do backslashes, which paths, regexes and LaTeX need.
_PARSER = (
    MarkdownIt("commonmark", {"html": False})
    .enable(["strikethrough", "table"])
    .disable(["autolink", "entity", "escape", "image", "lheading", "link", "newline", "reference"])
)
_PARSER.core.ruler.after("block", "markers", _keep_block_markers)
_PARSER.inline.ruler.at("backticks", _parse_code_span)
# What may touch emphasis from outside. Chinese, Japanese and Korean, from U+2E80 on, put no space around it.
_BEFORE_EMPHASIS = re.compile(r"(?:^|[\s\u2013\u2014\u2e80-\uffef])[(\[\"'\u2018\u201c]*$")
_AFTER_EMPHASIS = re.compile(r"[.,:;!?)\]\"'\u2019\u201d]*(?:$|[\s\u2013\u2014\u2e80-\uffef])|[-'\u2019][a-z]")
_WORDS = re.compile(r"[\"\u201c]?[^\W\d_](?:[^\W_]|[ .,:!?'\"\u2019\u201d-])*")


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
    """Edit inline tokens in place, so that false emphasis markers are shown as text.

    Markers are false if they may belong to code, arithmetic or a glob: `__init__`, `*args, 2*3`, `a/*/*.o`.
    """
    texts = [token.content for token in tokens]
    open_indexes = list[int]()
    for index, token in enumerate(tokens):
        if token.nesting == 1:
            open_indexes.append(index)
        elif token.nesting == -1:
            start = open_indexes.pop()
            before = "".join(texts[:start])[-8:]
            inside = "".join(texts[start:index])
            after = "".join(texts[index:])
            if token.markup == "*":  # One word or a title, unlike "*p is a char*".
                is_prose = bool(_WORDS.fullmatch(inside)) and (" " not in inside or not inside[0].islower())
            else:
                is_operator = inside.startswith((")", "/", "' ", '" ', "',", '",'))  # as in "(**) or (**)"
                is_prose = "_" not in token.markup and not is_operator
            if not (is_prose and _BEFORE_EMPHASIS.search(before) and _AFTER_EMPHASIS.match(after)):
                for marker in (tokens[start], token):
                    marker.type = "text"
                    marker.content = marker.markup


def render_block(console: RichConsole, block: Block) -> list[Text]:
    """Render a block, or show its source if rendering would lose text. Only code may be wider than the console."""
    document = _Document("")
    document.parsed = block.tokens
    lines = console.to_lines(document)
    has_code = any(token.type == "fence" for token in block.tokens)
    has_text = any(line.plain for line in lines)
    has_code_lines = has_code and len(lines) > 0  # In code, even blank lines count as content.
    has_content = has_text or has_code_lines
    is_code = re.match(r" *(>[>=\d]|~+\^)", block.source)  # `>>> 1 + 1` is no quote, and a compiler's `~~~^` no fence.
    if not has_content or is_code or _has_lost_text(block, lines):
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


class _Quote(markdown.BlockQuote):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for line in console.render_lines(self.elements, options.update(width=options.max_width - 2), style=self.style):
            yield from (Segment("> ", self.style), *line, Segment.line())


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
    """An item that keeps the marker it was written with, and whose layout ignores later items."""

    marker = Text()

    @classmethod
    def create(cls, markdown: markdown.Markdown, token: Token) -> _ListItem:
        item = cls()
        item.marker = Text(f"{token.info:>2}{token.markup} " if token.info else f" {token.markup} ", "cyan")
        return item

    def render_number(self, console: Console, options: ConsoleOptions, number: int, last_number: int) -> RenderResult:
        return self.render_bullet(console, options)

    def render_bullet(self, console: Console, options: ConsoleOptions) -> RenderResult:
        grid = Table.grid()
        grid.add_column(no_wrap=True)
        grid.add_column(overflow="fold", ratio=1)
        grid.expand = True
        grid.add_row(self.marker, self.elements)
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
        "blockquote_open": _Quote,
        "fence": _CodeBlock,
        "code_block": _CodeBlock,
        "list_item_open": _ListItem,
        "table_open": _Table,
    }
