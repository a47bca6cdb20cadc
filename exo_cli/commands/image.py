"""`exo image`: generate or edit images and save them as PNG files."""

import base64
import io
import itertools
import os
import secrets
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import Column, EndpointOption, HeadersOption, Host, Kind, OutputOption, normalize_model_name
from exo_cli.config.input_files import read_input_bytes, read_text
from exo_cli.engine.core.errors import BadDataError, FailedError, UsageError
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.filesystem.files import open_private, quote_path
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8
from exo_cli.schemas import documents
from exo_cli.ui.views import field_formatter

app = typer.Typer(rich_markup_mode=None, add_completion=False)
IMAGE = Kind(
    "Image",
    "image",
    "path",
    (
        Column("PATH", field_formatter("path")),
        Column("SEED", field_formatter("seed")),
        Column("MODEL", field_formatter("model"), wide=True),
    ),
)
_EXAMPLE = 'exo image "a lighthouse at dusk"'


@app.command()
def image(
    ctx: typer.Context,
    prompt: Annotated[
        str | None, typer.Argument(metavar="PROMPT", help="Description of the image; read from stdin if omitted.")
    ] = None,
    model: Annotated[
        str | None, typer.Option("--model", "-m", metavar="MODEL", help="Image model; optional if only one is placed.")
    ] = None,
    edit: Annotated[
        str | None, typer.Option(metavar="FILE", help="PNG, JPEG or WebP image to edit (- for stdin).")
    ] = None,
    out: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="PNG file to write or replace (- for stdout). Several images get the suffixes -1, -2 and so on.",
            show_default="the first unused image-N.png",
        ),
    ] = None,
    size: Annotated[
        str, typer.Option(metavar="WxH", help="Size in multiples of 16 pixels; auto is at most one megapixel.")
    ] = "auto",
    count: Annotated[int, typer.Option(min=1, max=10, metavar="N", help="Number of images.")] = 1,
    steps: Annotated[
        int | None, typer.Option(min=1, max=200, metavar="N", help="Denoising steps.", show_default="the model's")
    ] = None,
    guidance: Annotated[
        float | None,
        typer.Option(min=0, max=30, metavar="SCALE", help="Classifier-free guidance.", show_default="the model's"),
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option(min=0, max=2**32 - 1, metavar="N", help="Seed of the first image.", show_default="random"),
    ] = None,
    place: Annotated[bool, typer.Option("--place/--no-place", help="Place the model if needed.")] = True,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="TIME", help="Time limit, including queuing and model loading.", show_default="no limit"),
    ] = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Generate or edit images.

    Runs FLUX.2 klein and Z-Image models, such as black-forest-labs/FLUX.2-klein-4B, on a node that has the multimodal
    extra. Each image is saved as soon as it is complete. Ctrl-C cancels the request.
    """
    host = Host.of(ctx)
    _check_size(size)
    _check_destination(host, out, count)
    text = _read_prompt(host, prompt, edit)
    source_image = None if edit is None else _read_source_image(edit)
    first_seed = secrets.randbits(31) if seed is None else seed
    paths_by_number = dict[int, str]()

    def on_event(event: rpc.GenerationEvent) -> None:
        """Save each finished image, skipping partial ones, and show the progress of the rest."""
        if event["type"] == "image" and not event["partial"]:
            suffix = f"-{event['number'] + 1}" if count > 1 else ""
            paths_by_number[event["number"]] = _save_image(base64.b64decode(event["data"]), out, suffix)
        elif event["type"] == "progress":
            _show_progress(host, event, count)
        elif event["type"] == "waiting":
            host.console.progress(str(event.get("text", "")))

    with host.connect(timeout_seconds=timeout) as client:
        stream = client.stream(
            rpc.image(
                model=model and normalize_model_name(model),
                prompt=text,
                image=source_image,
                n=count,
                size=size,
                steps=steps,
                guidance=guidance,
                seed=first_seed,
                place=place,
                report_progress=True,
                client="exo image",
            ),
            deadline_seconds=timeout,
        )
        reply = host.follow(stream, on_event)
    if out != "-":
        items: list[documents.Image] = [
            {"path": path, "seed": (first_seed + number) % 2**32, "model": reply["item"]["model"]}
            for number, path in paths_by_number.items()
        ]
        host.show_list(IMAGE, {"revision": reply.get("revision"), "items": items})


def _check_size(size: str) -> None:
    from exo_cli.engine.core.images import parse_image_size

    try:
        parse_image_size(size)
    except ValueError as error:
        raise UsageError(f"--size: {error} (got {size!a:.40})", f"{_EXAMPLE} --size 1024x768") from None


def _check_destination(host: Host, out: str | None, count: int) -> None:
    """Raise UsageError if the images cannot be written to --out, before minutes are spent on generating them."""
    hint = f"{_EXAMPLE} --out lighthouse.png"
    if out == "-":
        if count > 1 or not host.prints_default_table:
            raise UsageError("--out - writes one PNG to stdout, so it excludes --count, --output and --fields", hint)
        if sys.stdout.isatty():
            raise UsageError("--out -: stdout is a terminal", hint)
        return
    path = Path("image.png" if out is None else out)
    if path.suffix.lower() != ".png" or path.is_dir():
        raise UsageError(f"--out: expected the name of a .png file, got {out!a}", hint)
    if not os.access(f"{path.parent}/", os.W_OK | os.X_OK):
        raise UsageError(f"--out: {path.parent.absolute()} is not a writable directory", hint)


def _read_prompt(host: Host, prompt: str | None, edit: str | None) -> str:
    """Return the prompt argument, or the text on stdin if the argument is `-` or missing. Raises UsageError."""
    if prompt == edit == "-":
        raise UsageError("only one argument or option can read stdin (-)", "exo image --help")
    is_stdin_free = edit != "-"
    is_piped = prompt is None and is_stdin_free and not host.console.stdin_is_tty
    if prompt == "-" or is_piped:
        prompt = read_text("-", "", warn=host.console.info)
    if not prompt or not prompt.strip():
        raise UsageError("no prompt: pass an argument or pipe text to stdin", _EXAMPLE)
    return replace_invalid_utf8(prompt.strip())


def _read_source_image(file: str) -> str:
    """Read the image to edit and return it in base64. Raises BadDataError if it is no image or too large."""
    from exo_cli.engine.core.images import MAX_IMAGE_CHARS

    max_bytes = MAX_IMAGE_CHARS // 4 * 3  # Base64 encodes 3 bytes as 4 characters.
    data = read_input_bytes(file, "--edit", max_bytes + 1)
    is_png_or_jpeg = data.startswith((b"\x89PNG", b"\xff\xd8\xff"))
    is_webp = data[8:12] == b"WEBP"
    if not (is_png_or_jpeg or is_webp):
        raise BadDataError(f"--edit: {file} is not a PNG, JPEG or WebP image", f"file {quote_path(file)}")
    if len(data) > max_bytes:
        raise BadDataError(f"--edit: {file} is larger than {format_bytes(max_bytes)}", f"ls -lh {quote_path(file)}")
    return base64.b64encode(data).decode()


def _show_progress(host: Host, event: rpc.GenerationEvent, count: int) -> None:
    """Show the denoising steps of the current image, and then that the image is being decoded."""
    label = f"image {event['number'] + 1} of {count}" if count > 1 else "image"
    if not event["steps"]:
        host.console.progress(f"generating {label}")
    elif event["step"] < event["steps"]:
        host.console.progress(f"generating {label}", completed=event["step"], total=event["steps"], unit="steps")
    else:
        host.console.progress(f"decoding {label}")


def _save_image(png: bytes, out: str | None, suffix: str) -> str:
    """Write a PNG and return its path, or `-` for stdout.

    `suffix` numbers the images of a batch: `out="cat.png"` with `suffix="-2"` writes cat-2.png.
    Without `out`, create the first unused image-N.png.
    """
    if out == "-":
        sys.stdout.buffer.write(png)
        sys.stdout.buffer.flush()
        return out
    if out:
        return _write_png(png, Path(out).with_stem(Path(out).stem + suffix), overwrite=True)
    numbers = itertools.count(1)
    while True:
        with suppress(FileExistsError):
            return _write_png(png, Path(f"image-{next(numbers)}.png"), overwrite=False)


def _write_png(png: bytes, path: Path, *, overwrite: bool) -> str:
    """Write `png` and return the path. Any OSError other than FileExistsError becomes a FailedError."""
    try:
        with io.BufferedWriter(open_private(path, "w" if overwrite else "x")) as file:
            file.write(png)
    except FileExistsError:
        raise
    except OSError as error:
        raise FailedError(f"cannot write {path}: {error.strerror}", f"df -h {quote_path(path.parent)}") from None
    return str(path)
