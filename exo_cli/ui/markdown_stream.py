"""Draw Markdown on a terminal while it is being generated.

rich's `Live` cannot redraw more than one screen. Here only the last few lines are redrawn; earlier ones are committed:
printed once, and left to scroll.
"""

import threading
import time
from contextlib import suppress

from rich.cells import chop_cells
from rich.text import Text

from exo_cli.ui.markdown import Block, parse_blocks, render_block
from exo_cli.ui.rich_console import RichConsole

_LIVE_LINES = 12
_FRAME_SECONDS = 0.04
_MAX_CPU_SHARE = 0.1  # the model may be running on the same cores
_ERASE_LINE, _CURSOR_UP = "\x1b[2K", "\x1b[A"


class MarkdownPainter:
    """Updates the terminal as a document grows. Between updates, the cursor is on the line below the text.

    A block is a top-level Markdown element, such as a paragraph. It is complete once no later text can change it.
    A rendered line is committed once it will no longer be redrawn. The lines after the committed ones are live: each
    update redraws them from the first change. A line wraps onto one or more terminal rows.

    After a resize, a block other than a table keeps its width, because its first lines may have left the screen.
    """

    def __init__(self, console: RichConsole) -> None:
        self._console = console
        self._source = ""  # The Markdown text of the blocks that are not complete yet.
        self._committed_incomplete_lines: list[str] = []  # The committed lines of the incomplete blocks.
        self._live_rows: list[Text] = []
        self._block_widths: dict[int, int] = {}  # By the block's first line in `_source`.
        self._has_complete_block = False  # Whether any block has been completed and removed from `_source`.

    def append(self, text: str, *, is_final: bool = False) -> None:
        """Add sanitized text to the document and redraw the live lines. `is_final` commits all lines."""
        console = self._console
        self._source += text
        blocks = parse_blocks(self._source)
        complete_lines, incomplete_lines = self._render_and_trim_source(blocks)
        lines = complete_lines + incomplete_lines
        old_live_start = self._count_committed_lines(lines)
        # Only rows on the screen can be erased. Leave one row for the cursor, and one to spare.
        max_live_rows = max(1, console.height - 2)

        # The last block may still merge into the block before it, so either of the two may be a table that grows.
        has_growing_table = any(block.has_table for block in blocks[-2:])
        if is_final:
            max_live_lines = 0
        elif has_growing_table:  # A new table row may change the layout of the whole table, so the table stays live.
            max_live_lines = len(lines)
        else:
            max_live_lines = min(_LIVE_LINES, max_live_rows)
        live_start = max(old_live_start, len(complete_lines), len(lines) - max_live_lines)
        # The next call renders the incomplete blocks again, and must not print their committed lines twice.
        self._committed_incomplete_lines = [line.plain for line in lines[len(complete_lines) : live_start]]

        newly_committed = lines[old_live_start:live_start]
        width = console.width if has_growing_table else max(self._block_widths.values(), default=console.width)
        live_rows = [row for line in lines[live_start:] for row in line.wrap(console, width)]
        self._redraw(newly_committed, live_rows[-max_live_rows:])

    def _count_committed_lines(self, lines: list[Text]) -> int:
        """Return how many of the leading `lines` match the lines that were committed earlier.

        A committed line may render differently now, e.g. once its emphasis is closed. Counting stops at that line.
        """
        count = 0
        for line, committed_text in zip(lines, self._committed_incomplete_lines, strict=False):
            if line.plain != committed_text:
                break
            count += 1
        return count

    def _redraw(self, newly_committed: list[Text], live_rows: list[Text]) -> None:
        """Replace the previous live rows with these lines, from the first one that differs."""
        console = self._console
        stale_rows = self._live_rows
        new_lines = [console.to_ansi(line) for line in (*newly_committed, *live_rows)]
        while stale_rows and new_lines and console.to_ansi(stale_rows[0]) == new_lines[0]:
            del stale_rows[0], new_lines[0]
        self._live_rows = live_rows
        # A terminal that has become narrower has wrapped the rows again.
        n_erased = sum(len(chop_cells(row.plain, console.width)) or 1 for row in stale_rows)
        erase = "\r" + _ERASE_LINE + (_CURSOR_UP + _ERASE_LINE) * n_erased
        console.file.write(erase + "".join(f"{line}\n" for line in new_lines))
        console.file.flush()

    def _render_and_trim_source(self, blocks: list[Block]) -> tuple[list[Text], list[Text]]:
        """Return the rendered lines of the complete blocks, and those of the incomplete blocks.

        The text of the complete blocks is removed from `_source`, so that it is not parsed again.
        """
        source_lines = self._source.split("\n")
        # The start of a block is certain only once its first source line has ended. Until then, the heading "#" could
        # grow into "#1", which continues a paragraph. All blocks before the last certain start are complete.
        certain_starts = [block.start for block in blocks if block.start < len(source_lines) - 1]
        cut = max(certain_starts, default=0)
        complete_lines = self._render_blocks([block for block in blocks if block.start < cut])
        self._has_complete_block |= bool(complete_lines)
        incomplete_lines = self._render_blocks([block for block in blocks if block.start >= cut])
        self._source = "\n".join(source_lines[cut:])
        self._block_widths = {start - cut: width for start, width in self._block_widths.items() if start >= cut}
        return complete_lines, incomplete_lines

    def _render_blocks(self, blocks: list[Block]) -> list[Text]:
        """Render the blocks. A blank line separates each block from any earlier text of the document."""
        lines: list[Text] = []
        for block in blocks:
            if block.has_table or block.start not in self._block_widths:
                self._block_widths[block.start] = self._console.width
            rendered = render_block(RichConsole(self._block_widths[block.start], color=True), block)
            if rendered and (lines or self._has_complete_block):
                lines.append(Text())
            lines += rendered
        return lines


class MarkdownStream:
    """Paints on a background thread, which limits the frame rate and is not interrupted by Ctrl-C."""

    def __init__(self, console: RichConsole) -> None:
        """Start painting. The caller must call `close`."""
        self._painter = MarkdownPainter(console)
        self._pending: list[str] = []
        self._lock = threading.Lock()
        self._closed = threading.Event()
        threading.Thread(target=self._paint_loop, daemon=True).start()

    def write(self, text: str) -> None:
        with self._lock:
            self._pending.append(text)

    def flush(self, *, is_final: bool = False) -> None:
        """Paint the queued text. Nothing else is drawn until the next `write`."""
        with self._lock:
            text = "".join(self._pending)
            self._pending = []
            if text or is_final:
                self._painter.append(text, is_final=is_final)

    def close(self) -> None:
        self._closed.set()
        self.flush(is_final=True)

    def _paint_loop(self) -> None:
        """Paint until the stream is closed, pausing longer after a frame that took much CPU time."""
        pause_seconds = _FRAME_SECONDS
        with suppress(OSError):  # `close` fails too, and reports it
            while not self._closed.wait(pause_seconds):
                started_at = time.thread_time()
                self.flush()
                cpu_seconds = time.thread_time() - started_at
                pause_seconds = max(_FRAME_SECONDS, min(1.0, cpu_seconds / _MAX_CPU_SHARE))
