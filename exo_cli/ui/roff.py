"""Escape text for man(7), and render man pages as plain text for systems without `man`, or as Markdown.

The renderers support only the roff requests that our own pages use.
"""

import re
from collections.abc import Iterator
from textwrap import fill

WIDTH = 100
_BODY_INDENT, _TAGGED_BODY_INDENT = 7, 14  # as in man(1)
_ESCAPES = {"-": "-", "e": "\\", "&": "", "(aq": "'", "(ga": "`", "(ha": "^", "(ti": "~", "(dq": '"'}
_ESCAPE = re.compile(r"\\(f[BIRP]|\(..|.)")
_WORD = re.compile(r'"([^"]*)"|(\S+)')


def roff_to_text(page: str) -> str:
    """Render a man page's roff source as plain text."""
    renderer = _TextRenderer()
    for request, args in _parse_lines(page):
        if request:
            renderer.handle_request(request, args)
        else:
            renderer.add_text(_unescape(args[0]))
    renderer.flush_paragraph()
    return "\n".join(renderer.lines).strip("\n") + "\n"


def roff_to_markdown(page: str, heading: str = "##") -> str:
    """Render a man page as Markdown, without its name and cross-references. `heading` marks its sections."""
    blocks = []
    for section in page.split("\n.SH ")[1:]:
        title, _, body = section.partition("\n")
        if title == "SYNOPSIS":
            words = [_unescape(" ".join(args)) for _, args in _parse_lines(body)]
            blocks.append(f"```text\n{' '.join(words)}\n```")
        elif title == "DESCRIPTION":  # It gets no heading, so its subsections move up a level.
            blocks.append(_render_markdown_section(body, heading))
        elif title not in {"NAME", "EXIT STATUS", "SEE ALSO"}:
            blocks += [f"{heading} {_unescape(title).capitalize()}", _render_markdown_section(body, heading + "#")]
    return "\n\n".join(blocks) + "\n"


def _render_markdown_section(body: str, subheading: str) -> str:
    """Render the paragraphs of a section. A tagged paragraph becomes a list item."""
    text = ""
    indent = ""  # Set inside a list item.
    is_verbatim = False
    expects_tag = False
    for request, args in _parse_lines(body):
        if request in {"nf", "fi"}:  # the start or end of verbatim text
            is_verbatim = request == "nf"
            text += "\n```text\n" if is_verbatim else "```\n\n"
        elif request == "TP":  # a tagged paragraph, whose next line is the tag
            text += "- " if indent else "\n- "  # A blank line precedes a list's first item.
            expects_tag = True
            indent = "  "
        elif request in {"PP", "SS"}:  # a paragraph, or a subsection with its title in `args`
            text += f"\n{subheading} {_unescape(' '.join(args))}\n\n" if args else "\n"
            indent = ""
        elif is_verbatim:
            text += _unescape(args[0]) + "\n"
        elif expects_tag:
            text += _render_markdown_line(request, args).removesuffix(":") + ":\n"
            expects_tag = False
        else:
            text += indent + _render_markdown_line(request, args) + "\n"
    return re.sub(r"\n{3,}", "\n\n", text).strip()


def _render_markdown_line(request: str, args: list[str]) -> str:
    """Render a text line or a font macro as Markdown, in which bold and italic text becomes code."""
    if request == "BR" and args[1:] == ["(1)"]:  # A reference such as exo-node(1) becomes the command `exo node`.
        return f"`{_unescape(args[0]).replace('-', ' ')}`"
    # Rewrite a macro with inline font escapes: \fB starts bold, and \fR returns to roman.
    if request == "BR":  # a bold word, then roman text
        line = rf"\fB{args[0]}\fR{''.join(args[1:])}"
    elif request:  # any other font macro
        line = rf"\fB{' '.join(args)}\fR"
    else:
        line = args[0].replace(r"\fR \fI", " ")  # Join an option and its italic value into one span.
        line = line.replace(r"\fR(1)", r"\fR")  # Drop the section number of a reference.
    return _render_font_escapes(line)


def _render_font_escapes(line: str) -> str:
    r"""Render each span from \fB (bold) or \fI (italic) to \fR or \fP as Markdown code."""
    text = ""
    pieces = re.split(r"\\f[BI](.*?)\\f[RP]", line)  # Roman text alternates with bold or italic text.
    for index, piece in enumerate(pieces):
        plain = _unescape(piece.replace(r"\~", " "))  # \~ is a non-breaking space.
        is_emphasized = index % 2 == 1
        if is_emphasized:
            text += f"`{plain}`"
        else:
            text += re.sub(r"([*\[\]])", r"\\\1", plain).replace("<", "&lt;")  # Escape Markdown syntax.
    return text


def _parse_lines(page: str) -> Iterator[tuple[str, list[str]]]:
    """Yield `(request, arguments)` for each roff line, skipping comments. A text line yields `("", [line])`."""
    for line in page.splitlines():
        if not line.startswith("."):
            yield "", [line]
        elif not line.startswith('.\\"'):
            name, _, rest = line[1:].partition(" ")
            yield name, [quoted or word for quoted, word in _WORD.findall(rest)]


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: _ESCAPES.get(match[1], ""), text)


class _TextRenderer:
    """Accumulates rendered lines and the paragraph that is being filled."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._words: list[str] = []
        self._indent = _BODY_INDENT
        self._expects_tag = False
        self._fill_mode = True

    def handle_request(self, name: str, args: list[str]) -> None:
        """Apply a roff request or macro, such as `.SH` or `.TP`."""
        if name in {"SH", "SS"}:  # a section or subsection heading
            self.flush_paragraph()
            self._indent = _BODY_INDENT
            heading_indent = "" if name == "SH" else "   "
            self.lines += ["", heading_indent + _unescape(" ".join(args))]
        elif name in {"PP", "TP"}:  # a paragraph, or a tagged one, whose next line is the tag
            self.flush_paragraph()
            self._indent = _BODY_INDENT
            self._expects_tag = name == "TP"
            if self.lines and not self.lines[-1].isupper():  # No blank line follows a section's heading.
                self.lines.append("")
        elif name in {"nf", "fi"}:  # stop or resume filling (wrapping) lines
            self.flush_paragraph()
            self._fill_mode = name == "fi"
        elif name != "TH":  # The page title is not shown.
            # A font macro. `.B` and `.I` put spaces between their arguments; alternating ones, like `.BR`, do not.
            separator = " " if len(name) == 1 else ""
            self.add_text(_unescape(separator.join(args)))

    def add_text(self, text: str) -> None:
        """Add a text line as a `.TP` tag, as part of the current paragraph, or verbatim in no-fill mode."""
        if self._expects_tag:
            self.lines.append(" " * _BODY_INDENT + text)
            self._indent = _TAGGED_BODY_INDENT
            self._expects_tag = False
        elif self._fill_mode:
            self._words.append(text)
        else:
            self.lines.append((" " * self._indent + text).rstrip())

    def flush_paragraph(self) -> None:
        if self._words:
            indent = " " * self._indent
            text = " ".join(self._words)
            self.lines.append(
                fill(text, WIDTH, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)
            )
        self._words = []


def escape_roff(text: str) -> str:
    """Escape text so that roff neither interprets it as a request nor substitutes typographic characters."""
    escapes = {ord(character): f"\\{name}" for name, character in _ESCAPES.items() if character}
    text = text.translate(escapes)
    return "\n".join("\\&" + line if line[:1] in {".", "'"} else line for line in text.split("\n"))


def format_paragraphs(text: str) -> list[str]:
    """Convert blocks separated by blank lines to escaped roff paragraphs."""
    lines: list[str] = []
    for block in text.strip().split("\n\n"):
        lines += [".PP", *(escape_roff(line.strip()) for line in block.split("\n"))]
    return lines[1:]  # The first paragraph needs no `.PP`.
