"""Draw Markdown on a terminal while it is being generated.

rich's `Live` cannot redraw more than one screen. Here only the last few lines are redrawn; earlier ones are committed:
printed once, and left to scroll.
"""

import threading
import time
from contextlib import suppress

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
    A rendered line is committed once it has been printed for good. The lines after the committed ones are live: each
    update erases and redraws them.
    """

    def __init__(self, console: RichConsole) -> None:
        self._console = console
        self._source = ""  # The Markdown text of the blocks that are not complete yet.
        self._committed_lines: list[str] = []  # The lines rendered from `_source` that are already committed.
        self._n_live_rows = 0  # The number of terminal rows that the next update must erase.
        self._has_complete_block = False  # Whether any block has been completed and removed from `_source`.

    def append(self, text: str, *, is_final: bool = False) -> None:
        """Add sanitized text to the document and redraw the live lines. `is_final` commits all lines."""
        console = self._console
        self._source += text
        blocks = parse_blocks(self._source)
        lines, n_complete_lines = self._render_and_consume(blocks)
        n_already_committed = self._count_committed_lines(lines)
        # Only rows on the screen can be erased. Leave one row for the cursor, and one to spare.
        max_live_rows = max(1, console.height - 2)

        # Choose the first line that stays live. All lines before it get committed.
        has_growing_table = any(block.has_table for block in blocks[-2:])  # Earlier blocks are always complete.
        if is_final:
            live_start = len(lines)
        elif has_growing_table:  # A new row may change the layout of the whole table, so the table stays live.
            live_start = max(n_already_committed, n_complete_lines)
        else:  # Only the last few lines stay live.
            live_start = max(n_already_committed, n_complete_lines, len(lines) - min(_LIVE_LINES, max_live_rows))
        # The next call does not render the complete blocks again, so their lines need not be remembered.
        self._committed_lines = [line.plain for line in lines[n_complete_lines:live_start]]

        newly_committed = lines[n_already_committed:live_start]
        live_rows = [row for line in lines[live_start:] for row in line.wrap(console, console.width)]
        self._redraw(newly_committed, live_rows[-max_live_rows:])

    def _count_committed_lines(self, lines: list[Text]) -> int:
        """Return how many of the leading `lines` match the lines that were committed earlier.

        A committed line may render differently now, for example after a resize. Counting stops at that line.
        """
        count = 0
        for line, committed_text in zip(lines, self._committed_lines, strict=False):
            if line.plain != committed_text:
                break
            count += 1
        return count

    def _redraw(self, newly_committed: list[Text], live_rows: list[Text]) -> None:
        """Erase the previous live rows, and print these lines in their place."""
        erase = "\r" + _ERASE_LINE + (_CURSOR_UP + _ERASE_LINE) * self._n_live_rows
        self._n_live_rows = len(live_rows)
        output = "".join(f"{self._console.to_ansi(line)}\n" for line in (*newly_committed, *live_rows))
        self._console.file.write(erase + output)
        self._console.file.flush()

    def _render_and_consume(self, blocks: list[Block]) -> tuple[list[Text], int]:
        """Render the blocks, and return their lines and the number of leading lines that belong to complete blocks.

        Complete blocks are removed from `_source`, so that they are not parsed again.
        """
        source_lines = self._source.split("\n")
        last_line_index = len(source_lines) - 1  # The last line has no newline yet.
        lines: list[Text] = []
        n_complete_lines = 0
        n_complete_source_lines = 0
        for block in blocks:
            # A block may still merge with the previous block until its first line has ended. For example, the heading
            # "#" may grow into the plain text "#1". Once that line has ended, all earlier blocks are complete.
            if block.start < last_line_index:
                n_complete_lines = len(lines)
                n_complete_source_lines = block.start
            rendered = render_block(self._console, block)
            if rendered and (lines or self._has_complete_block):
                lines.append(Text())  # A blank line separates blocks.
            lines += rendered
        self._source = "\n".join(source_lines[n_complete_source_lines:])
        self._has_complete_block |= n_complete_lines > 0
        return lines, n_complete_lines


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
