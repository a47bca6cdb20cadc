"""Read the prompt of `exo chat` from a file or stdin."""

from exo_cli.api import BadDataError, Host, UsageError
from exo_cli.config.input_files import decode_input, read_input_bytes
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.system.filesystem.files import quote_path

MAX_PROMPT_BYTES = 4 << 20
"""About a million tokens, more than any model accepts. The node enforces the actual context length."""
PROMPT_TOO_LONG = f"prompt exceeds the size limit ({format_bytes(MAX_PROMPT_BYTES)})"


def read_stdin_text(host: Host, *, beside_argument: bool) -> str | None:
    """Return the text on stdin, or None if stdin is closed or a terminal.

    Set `beside_argument` if a prompt argument or --file already supplies input. Stdin is then read only if it is a pipe
    or a regular file, because a socket or a device may never reach EOF. For those, the result is None.

    Raises UsageError if the text is too long, and BadDataError if stdin is unreadable or is not text.
    """
    data = host.console.read_stdin(MAX_PROMPT_BYTES + 1, beside_argument=beside_argument)
    return None if data is None else _decode_prompt(host, data, file="-", option="")


def read_prompt_file(host: Host, file: str, option: str) -> str:
    """Read a text file, or stdin until EOF even if it is a terminal.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: it is unreadable or is not text.
        UsageError: it exceeds `MAX_PROMPT_BYTES`.
    """
    return _decode_prompt(host, read_input_bytes(file, option, MAX_PROMPT_BYTES + 1), file, option)


def _decode_prompt(host: Host, data: bytes, file: str, option: str) -> str:
    """Decode prompt text that was read from `file` for `option`. Raises UsageError if it exceeds the size limit."""
    if data.startswith(b"%PDF-"):
        name, source = ("stdin", "FILE") if file == "-" else (file, quote_path(file))
        raise BadDataError(f"{name} is a PDF, not text", f"pdftotext {source} - | exo chat -i")
    # Check before decoding, which can shrink truncated data to below the limit.
    if len(data) > MAX_PROMPT_BYTES:
        raise UsageError(
            f"{option}: {file}: {PROMPT_TOO_LONG}" if option else PROMPT_TOO_LONG, "head -c 10000 FILE | exo chat"
        )
    return decode_input(data, file, option, MAX_PROMPT_BYTES, warn=host.console.note)
