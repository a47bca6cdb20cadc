"""Render the screens of `exo top` with rich. The data comes from other machines, so all text is sanitized here."""

from collections.abc import Iterator, Sequence

from rich.text import Text

from exo_cli.ui.console import sanitize, sanitize_table, wrap_prose
from exo_cli.ui.display_names import DisplayNames
from exo_cli.ui.rich_console import RichConsole
from exo_cli.ui.rich_table import render_table
from exo_cli.ui.top import TopEntry, TopSnapshot, format_top_header
from exo_cli.ui.views import build_table

KEY_HELP = "up/down: select   l: logs   w: why   d: delete   r: replay from here   q: quit"
PAGE_KEY_HELP = "escape: back to the list   q: quit"


def render_top(
    console: RichConsole, snapshot: TopSnapshot, selected: TopEntry | None, height: int, footer: str
) -> list[str]:
    """Render one screen: the header, the tables scrolled to the selected row, and the footer."""
    header = [*_render_header(format_top_header(snapshot), snapshot), Text()]
    footer_lines = console.to_lines(Text(sanitize(footer)))[:2]
    body = list(_render_tables(console, snapshot, selected))
    body_height = height - len(header) - len(footer_lines)
    selected_index = next((index for index, (_, is_selected) in enumerate(body) if is_selected), 0)
    centered_offset = selected_index - body_height // 2
    scroll_offset = max(0, min(centered_offset, len(body) - body_height))
    viewport = [line for line, _ in body[scroll_offset : scroll_offset + body_height]]
    return _fill_screen(console, [*header, *viewport], footer_lines, height)


def render_detail_page(
    console: RichConsole, snapshot: TopSnapshot, title: str, height: int, *, is_prose: bool = False
) -> list[str]:
    """Render one screen with the last lines of the detail page, such as a runner's log.

    With `is_prose`, names replace the IDs in those lines, and long lines wrap with a hanging indent.
    """
    names = DisplayNames(lambda: snapshot.nodes)
    header = _render_header(names.substitute(title), snapshot)
    body_height = height - len(header) - 1
    lines = [line for line in snapshot.page if line][-body_height:]
    if is_prose:
        lines = [part for line in lines for part in wrap_prose(names.substitute_message(line), console.width)]
    text = "\n".join(map(sanitize, lines))
    body = console.to_lines(Text(text))[-body_height:]  # Wrapping may have added lines.
    return _fill_screen(console, [*header, *body], [Text(PAGE_KEY_HELP)], height)


def _render_header(title: str, snapshot: TopSnapshot) -> list[Text]:
    lines = [Text(sanitize(title), "bold")]
    if snapshot.error:
        lines.append(Text(sanitize(snapshot.error), "red"))
    return lines


def _render_tables(
    console: RichConsole, snapshot: TopSnapshot, selected: TopEntry | None
) -> Iterator[tuple[Text, bool]]:
    """Yield each table line and whether it belongs to the selected row."""
    names = DisplayNames(lambda: snapshot.nodes)
    for kind, items in snapshot.tables:
        if not items:
            continue
        table = names.apply(build_table(kind, items))
        header, *rows = render_table(console, sanitize_table(table))
        yield from ((line, False) for line in header)
        for item, row in zip(items, rows, strict=True):
            item_id = str(item.get(kind.key))
            is_selected = selected is not None and selected.kind == kind.name and selected.name == item_id
            for line in row:
                styled = Text(line.plain, "reverse") if is_selected else line
                yield styled, is_selected
        yield Text(), False


def _fill_screen(console: RichConsole, top: Sequence[Text], bottom: Sequence[Text], height: int) -> list[str]:
    padding = [Text()] * (height - len(top) - len(bottom))
    lines = [*top, *padding, *bottom]
    for line in lines:
        line.truncate(console.width, overflow="ellipsis")
    return [console.to_ansi(line) for line in lines]
