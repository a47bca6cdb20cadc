"""Escape text for man(7), and convert between Markdown and the roff that our own pages use."""

import re
from collections.abc import Iterator

from exo_cli.ui.roff import ESCAPES, parse_lines, unescape

_INLINE = re.compile(r"`([^`]+)`|\[([^]]+)\]\([^)]+\)")


def escape_roff(text: str) -> str:
    """Escape text so that roff neither interprets it as a request nor substitutes typographic characters."""
    escapes = {ord(character): f"\\{name}" for name, character in ESCAPES.items() if character}
    text = text.translate(escapes)
    return "\n".join("\\&" + line if line[:1] in {".", "'"} else line for line in text.split("\n"))


def format_paragraphs(text: str) -> list[str]:
    """Convert blocks separated by blank lines to escaped roff paragraphs."""
    lines: list[str] = []
    for block in text.strip().split("\n\n"):
        lines += [".PP", *(escape_roff(line.strip()) for line in block.split("\n"))]
    return lines[1:]  # The first paragraph needs no `.PP`.


def markdown_to_man(markdown: str, name: str, header: str) -> str:
    """Convert Markdown to a man page. The first line is the title; `header` is the `.TH` line.

    Supports headings, paragraphs, code, links and two-column tables.
    """
    title, _, rest = markdown.partition("\n")
    description = title.removeprefix("# ")
    name_line = f"{escape_roff(name)} \\- {escape_roff(description[:1].lower() + description[1:])}"
    return "\n".join([header, ".SH NAME", name_line, ".SH DESCRIPTION", *_render_blocks(rest.strip())]) + "\n"


def _render_blocks(text: str) -> Iterator[str]:
    """Yield the roff lines for each Markdown block, leaving fenced code unformatted."""
    follows_heading = True  # A heading starts a paragraph by itself, so no .PP is needed.
    for index, piece in enumerate(re.split(r"^```.*\n", text, flags=re.MULTILINE)):
        is_code = index % 2 == 1  # Splitting at the fences alternates prose and code.
        if is_code:
            if not follows_heading:
                yield ".PP"
            yield from (".nf", *map(escape_roff, piece.rstrip().split("\n")), ".fi")
            follows_heading = False
            continue
        for block in filter(None, piece.strip().split("\n\n")):
            is_heading = block.startswith("## ")
            if is_heading:
                yield f".SH {escape_roff(block.removeprefix('## ').upper())}"
            elif block.startswith("|"):
                yield from _render_table(block)
            else:
                if not follows_heading:
                    yield ".PP"
                yield from map(_render_inline, block.split("\n"))
            follows_heading = is_heading


def _render_table(block: str) -> Iterator[str]:
    """Render a two-column table as tagged paragraphs under the first column's header."""
    rows = [re.split(r"(?<!\\) \| ", line.strip("| ")) for line in block.split("\n")]  # `\|` is not a separator.
    header = rows[0]
    body = rows[2:]  # after the row of dashes
    yield f".SS {escape_roff(header[0])}"
    for left, right in body:
        yield from (".TP", _render_inline(left), _render_inline(right))


def _render_inline(line: str) -> str:
    """Render a line of Markdown as roff: inline code becomes bold, and a link becomes its text."""
    roff = ""
    previous_end = 0
    for match in _INLINE.finditer(line):
        code, link_text = match.groups()
        roff += escape_roff(line[previous_end : match.start()])
        roff += f"\\fB{escape_roff(code)}\\fR" if code else escape_roff(link_text)
        previous_end = match.end()
    return roff + escape_roff(line[previous_end:])


def roff_to_markdown(page: str, heading: str = "##") -> str:
    """Render a man page as Markdown, without its name and cross-references. `heading` marks its sections."""
    blocks = []
    for section in page.split("\n.SH ")[1:]:
        title, _, body = section.partition("\n")
        if title == "SYNOPSIS":
            words = [unescape(" ".join(args)) for _, args in parse_lines(body)]
            blocks.append(f"```text\n{' '.join(words)}\n```")
        elif title == "DESCRIPTION":  # It gets no heading, so its subsections move up a level.
            blocks.append(_render_markdown_section(body, heading))
        elif title not in {"NAME", "EXIT STATUS", "SEE ALSO"}:
            blocks += [f"{heading} {unescape(title).capitalize()}", _render_markdown_section(body, heading + "#")]
    return "\n\n".join(blocks) + "\n"


def _render_markdown_section(body: str, subheading: str) -> str:
    """Render the paragraphs of a section. A tagged paragraph becomes a list item."""
    text = ""
    indent = ""  # Set inside a list item.
    is_verbatim = False
    expects_tag = False
    for request, args in parse_lines(body):
        if request in {"nf", "fi"}:  # the start or end of verbatim text
            is_verbatim = request == "nf"
            text += "\n```text\n" if is_verbatim else "```\n\n"
        elif request == "TP":  # a tagged paragraph, whose next line is the tag
            text += "- " if indent else "\n- "  # A blank line precedes a list's first item.
            expects_tag = True
            indent = "  "
        elif request in {"PP", "SS"}:  # a paragraph, or a subsection with its title in `args`
            text += f"\n{subheading} {unescape(' '.join(args))}\n\n" if args else "\n"
            indent = ""
        elif is_verbatim:
            text += unescape(args[0]) + "\n"
        elif expects_tag:
            text += _render_markdown_line(request, args).removesuffix(":") + ":\n"
            expects_tag = False
        else:
            text += indent + _render_markdown_line(request, args) + "\n"
    return re.sub(r"\n{3,}", "\n\n", text).strip()


def _render_markdown_line(request: str, args: list[str]) -> str:
    """Render a text line or a font macro as Markdown, in which bold and italic text becomes code."""
    if request == "BR" and args[1:] == ["(1)"]:  # A reference such as exo-node(1) becomes the command `exo node`.
        return f"`{unescape(args[0]).replace('-', ' ')}`"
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
        plain = unescape(piece.replace(r"\~", " "))  # \~ is a non-breaking space.
        is_emphasized = index % 2 == 1
        if is_emphasized:
            text += f"`{plain}`"
        else:
            text += re.sub(r"([*\[\]])", r"\\\1", plain).replace("<", "&lt;")  # Escape Markdown syntax.
    return text
