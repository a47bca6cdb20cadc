"""The rich console shared by tables, progress bars and Markdown.

Importing rich is slow, so piped and JSON output must not import this module or those that use it.
"""

from collections.abc import Iterable
from typing import TextIO

from rich.color import ColorSystem
from rich.console import Console, RenderableType
from rich.segment import Segment
from rich.text import Text
from rich.theme import Theme

# Only the 16 ANSI colors and no backgrounds, so that output suits both light and dark terminals.
_THEME = Theme(
    {
        "bar.back": "bright_black",
        "bar.complete": "cyan",
        "bar.finished": "green",
        "markdown.block_quote": "none",
        "markdown.code": "cyan",
        "markdown.code_block": "none",
    }
)


class RichConsole(Console):
    """A console that interprets no markup or emoji codes, and takes no settings from the environment."""

    def __init__(self, width: int | None = None, *, color: bool, file: TextIO | None = None) -> None:
        """Without `width`, follow the size of the terminal."""
        super().__init__(
            file=file,
            width=width,
            color_system="standard" if color else None,
            force_terminal=True,
            markup=False,
            emoji=False,
            highlight=False,
            theme=_THEME,
            _environ={},
        )

    def show_cursor(self, show: bool = True) -> bool:
        """Leave the cursor visible: a process that is killed or suspended could not restore it."""
        return False

    def to_lines(self, renderable: RenderableType) -> list[Text]:
        """Render to uncropped lines without trailing spaces."""
        return [join_segments(line) for line in Segment.split_lines(self.render(renderable))]

    def to_ansi(self, line: Text) -> str:
        """Convert a line to a string, with escape codes for its styles if color is on."""
        if self.color_system is None:
            return line.plain
        # `render` ignores the base style of a line without spans. Appending the line turns that style into a span.
        segments = Text().append_text(line).render(self)
        if self.no_color:  # bold and reverse video remain
            segments = Segment.remove_color(segments)
        return "".join(
            style.render(text, color_system=ColorSystem.STANDARD) if style else text for text, style, _ in segments
        )


def join_segments(segments: Iterable[Segment]) -> Text:
    """Join the segments of a rendered line and strip its padding."""
    line = Text.assemble(*((segment.text, segment.style or "") for segment in segments))
    line.rstrip()
    return line
