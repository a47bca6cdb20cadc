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
    """Updates the terminal as a document grows. Between updates, the cursor is on the line below the text."""

    def __init__(self, console: RichConsole) -> None:
        self._console = console
        self._source = ""  # without the blocks that are complete
        self._committed: list[str] = []  # the lines of `_source` that cannot be redrawn
        self._live_height = 0
        self._has_earlier_block = False

    def append(self, text: str, *, is_final: bool = False) -> None:
        """Add sanitized text to the document and redraw its end.

        Earlier lines are committed: never redrawn. The last few stay live, and the next call erases and redraws
        them. `is_final` commits everything.
        """
        console = self._console
        self._source += text
        blocks = parse_blocks(self._source)
        lines, n_complete_lines = self._render_and_consume(blocks)

        # Commit the complete blocks, and all but the last few lines, unless a growing table may still reflow them.
        commit_start = self._count_printed_lines(lines)
        commit_end = len(lines) if is_final else max(commit_start, n_complete_lines)
        max_height = max(1, console.height - 2)
        may_reflow = any(block.has_table for block in blocks[-2:])
        if not may_reflow:
            max_live_lines = min(_LIVE_LINES, max_height)
            commit_end = max(commit_end, len(lines) - max_live_lines)
        self._committed = [line.plain for line in lines[n_complete_lines:commit_end]]  # Complete blocks left `_source`.

        live_rows = [row for line in lines[commit_end:] for row in line.wrap(console, console.width)]
        self._redraw(lines[commit_start:commit_end], live_rows[-max_height:])

    def _count_printed_lines(self, lines: list[Text]) -> int:
        """Count the leading lines that are already committed. One that has reflowed, as after a resize, is not."""
        count = 0
        for line, committed_text in zip(lines, self._committed, strict=False):
            if line.plain != committed_text:
                break
            count += 1
        return count

    def _redraw(self, newly_committed: list[Text], live_rows: list[Text]) -> None:
        """Erase the previous live rows, and print these lines in their place."""
        erase = "\r" + _ERASE_LINE + (_CURSOR_UP + _ERASE_LINE) * self._live_height
        self._live_height = len(live_rows)
        output = "".join(f"{self._console.to_ansi(line)}\n" for line in (*newly_committed, *live_rows))
        self._console.file.write(erase + output)
        self._console.file.flush()

    def _render_and_consume(self, blocks: list[Block]) -> tuple[list[Text], int]:
        """Render the blocks, and return their lines and the number of leading lines that belong to complete blocks.

        Complete blocks are removed from `_source`, so that they are not parsed again.
        """
        source_lines = self._source.split("\n")
        n_terminated_lines = len(source_lines) - 1  # The last line has no newline yet.
        lines: list[Text] = []
        n_complete = 0
        for block in blocks:
            # The earlier blocks are complete once this block's first line is: until then, "#" may yet become "#1".
            if block.start < n_terminated_lines:
                n_complete = len(lines)
                self._source = "\n".join(source_lines[block.start :])
            rendered = render_block(self._console, block)
            if rendered and (lines or self._has_earlier_block):
                lines.append(Text())  # A blank line separates blocks.
            lines += rendered
        self._has_earlier_block |= n_complete > 0
        return lines, n_complete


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
