"""`exo embed`: print the embedding of each argument or input line."""

import os
import re
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from queue import Queue
from typing import Annotated

import typer

from exo_cli.api import PRODUCT, EndpointOption, Host, UsageError, decode_vector, normalize_model_name, split_inputs
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.vectors import DEFAULT_EMBEDDING_MODEL, MAX_TASK_INPUTS
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8
from exo_cli.ui.console import format_json

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_MAX_LINE_BYTES = 1 << 20
_TASKS_PER_REPLICA = 3
_STALL_NOTICE_SECONDS = 10.0
Line = tuple[int, str]


@app.command()
def embed(
    ctx: typer.Context,
    texts: Annotated[list[str] | None, typer.Argument(metavar="TEXT", help="Texts to embed instead of stdin.")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            metavar="MODEL",
            help="Model to use; placed first if needed.",
            show_default="the placed embedding model, else all-MiniLM-L6-v2",
        ),
    ] = None,
    file: Annotated[
        str | None, typer.Option("--file", metavar="FILE", help="Embed each line of FILE (- for stdin).")
    ] = None,
    dimensions: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="Keep the first N values of each vector.", show_default="all")
    ] = None,
    prompt_name: Annotated[
        str | None, typer.Option(metavar="NAME", help="Prepend one of the model's prompts, such as query.")
    ] = None,
    truncate: Annotated[
        bool,
        typer.Option("--truncate/--no-truncate", help="Truncate texts that exceed the context instead of failing."),
    ] = False,
    start: Annotated[
        bool, typer.Option("--start/--no-start", help="Start a node on demand if none is running.")
    ] = True,
    place: Annotated[bool, typer.Option("--place/--no-place", help="Place the model if needed.")] = True,
    endpoint: EndpointOption = None,
) -> None:
    """Compute text embeddings.

    Prints one JSON object per argument or non-blank input line, in order, with the keys line, text, truncated and
    embedding. Input is processed as it arrives, on all replicas of the model. Requires the multimodal extra.
    """
    host = Host.of(ctx)
    lines = _read_input(host, texts or [], file)
    n_truncated = 0
    with host.connect_or_start("command", start=start) as client:
        instances = [item for item in client.list_default_instances() if "embedding" in item.get("capabilities", ())]
        params: rpc.EmbeddingRequest = {
            "model": normalize_model_name(model) if model else _select_model(instances),
            "dimensions": dimensions,
            "prompt_name": prompt_name,
            "truncate": truncate,
            "client": PRODUCT,
        }
        max_in_flight = _TASKS_PER_REPLICA * max(1, len(instances))
        for batch, result in _embed_lines(host, lines, params, place, max_in_flight):
            n_truncated += len(result["truncated"])
            host.console.text("".join(_format_rows(batch, result)))
    if n_truncated:
        host.console.info(f"warning: truncated {n_truncated} of the texts to the model's context length")


def _read_input(host: Host, texts: list[str], file: str | None) -> Iterator[Line]:
    """Return the texts to embed with their line numbers, from the arguments, --file or stdin. Raises UsageError."""
    if texts == ["-"] and file is None:  # `exo embed -` is short for `exo embed --file -`.
        return _read_lines(host, file="-")
    if texts and file is not None:
        raise UsageError("--file cannot be combined with TEXT arguments", "exo embed --help")
    if not all(text.strip() for text in texts):
        raise UsageError("a TEXT argument is empty", "exo embed --help")
    if name := next((text for text in texts if os.path.exists(text) and _looks_like_path(text)), None):  # noqa: PTH110
        hints = [
            Hint(f"exo batch {quote(name)} --embed --input-format files --out vectors.jsonl", "embeds whole files")
        ]
        if os.path.isfile(name):  # noqa: PTH113
            hints.insert(0, Hint(f"exo embed --file {quote(name)}", "embeds each line"))
        host.console.warning(f"embedding the name {name}, not its content", *hints)
    if texts:
        return enumerate(map(replace_invalid_utf8, texts), 1)
    return _read_lines(host, file)


def _looks_like_path(text: str) -> bool:
    return os.path.isfile(text) or "/" in text  # noqa: PTH113 - a folder's bare name is often just a word


def _read_lines(host: Host, file: str | None) -> Iterator[Line]:
    """Return the numbered lines of --file, or of piped stdin if `file` is None. Raises UsageError if there are none."""
    from exo_cli.config.input_files import iter_lines

    no_input_error = UsageError("no input: pass an argument or pipe lines to stdin", 'exo embed "Hello world"')
    if file is None and host.console.stdin_is_tty:
        raise no_input_error
    path = "-" if file is None else file
    option = "--file" if file else ""  # Errors name --file only if it was given.
    lines = iter_lines(path, option, _MAX_LINE_BYTES, warn=host.console.note)
    first = next(lines, None)  # Read one line now, so that empty input is reported before a node starts.
    if first is None and path != "-":
        raise UsageError(f"--file: {path} has no text", f"wc {quote(path)}")
    if first is None:
        raise no_input_error
    return chain([first], lines)


def _select_model(instances: list[rpc.Instance]) -> str:
    """Return the model of the placed embedding instances, or the default if there are none. Several are an error."""
    models = sorted({instance["model"] for instance in instances})
    if len(models) > 1:
        message = f"multiple embedding models are placed: {', '.join(models)}"
        raise UsageError(message, f"exo embed --model {quote(models[0])}", code="several_models")
    return models[0] if models else DEFAULT_EMBEDDING_MODEL


def _embed_lines(
    host: Host, lines: Iterator[Line], params: rpc.EmbeddingRequest, place: bool, max_in_flight: int
) -> Iterator[tuple[list[Line], rpc.Generation]]:
    """Embed the lines in batches, one request (task) each, and yield each batch with its result, in input order.

    The first line is sent alone, and places the model if `place` is set. After it, up to `max_in_flight` tasks overlap.
    """
    last_activity_at = time.monotonic()

    def show_progress(event: rpc.GenerationEvent) -> None:
        if event["type"] == "waiting":
            text = re.sub(r"(?<=^waiting for )i-\w+", lambda _: str(params["model"]), event["text"])
            host.console.progress(text)

    def report_stall(event: rpc.GenerationEvent) -> None:
        """Print why a task waits, but only if none has finished for a while. Short queuing is normal."""
        nonlocal last_activity_at
        if event["type"] == "waiting" and time.monotonic() - last_activity_at >= _STALL_NOTICE_SECONDS:
            last_activity_at = time.monotonic()
            host.console.info(event["text"])

    def run_task(batch: list[Line], *, is_first: bool = False) -> Iterator[tuple[list[Line], rpc.Generation]]:
        """Embed one batch on its own connection, and yield the batch with its result once."""
        nonlocal last_activity_at
        with host.connect() as client:
            inputs = [text for _, text in batch]
            stream = client.stream(rpc.embed(**params | {"inputs": inputs, "place": place and is_first}))
            reply = host.follow(stream, show_progress if is_first else report_stall)
        last_activity_at = time.monotonic()
        yield batch, reply["item"]

    # Only the first task places the model, so that deleting the instance ends the command.
    yield from run_task([next(lines)], is_first=True)

    yield from _run_concurrently((run_task(batch) for batch in _batch_lines(lines)), max_in_flight)


def _run_concurrently[T](tasks: Iterable[Iterator[T]], max_in_flight: int) -> Iterator[T]:
    """Run up to `max_in_flight` (at least 3) generators at once, each on its own thread. Yield their items in order.

    `_Prefetcher(items, size)` starts a thread that iterates over `items`, and pauses while `size` items are queued.
    """
    started_tasks = (_Prefetcher(task, size=1) for task in tasks)  # Each step of this generator starts one task.
    # Start tasks ahead of the loop below, until the queue of started tasks is full.
    n_tasks_outside_queue = 2  # the task that the loop is reading, and the task that is waiting to enter the queue
    for started_task in _Prefetcher(started_tasks, size=max_in_flight - n_tasks_outside_queue):
        yield from started_task


def _batch_lines(lines: Iterable[Line]) -> Iterator[list[Line]]:
    """Yield batches of the lines that have arrived so far, without waiting for a slow producer to fill a batch."""
    source = _Prefetcher(lines, MAX_TASK_INPUTS)
    for first in source:
        arrived = [first, *source.take_ready(MAX_TASK_INPUTS - 1)]
        remaining = iter(arrived)
        # Split the texts to fit a request's limits, and take as many numbered lines as each group has texts.
        for group in split_inputs([text for _, text in arrived]):
            yield list(islice(remaining, len(group)))


class _Prefetcher[T]:
    """Runs an iterator up to `size` items ahead, in a daemon thread so that a blocked read cannot delay the exit."""

    def __init__(self, items: Iterable[T], size: int) -> None:
        self._queue = Queue[T | Exception](size)
        self._end: Exception | None = None
        # The thread keeps stdin alive: finalizing it during a read would abort the interpreter.
        threading.Thread(target=self._fill, args=(items, sys.stdin), daemon=True).start()

    def __iter__(self) -> Iterator[T]:
        while self._end is None:
            yield from self._take()
        if not isinstance(self._end, StopIteration):
            raise self._end

    def take_ready(self, limit: int) -> list[T]:
        """Return up to `limit` items without blocking."""
        return [item for _ in range(min(limit, self._queue.qsize())) for item in self._take()]

    def _take(self) -> list[T]:
        """Wait for the next item and return it in a list, which is empty if the iterator has ended or failed."""
        item = self._queue.get()
        if isinstance(item, Exception):
            self._end = item
            return []
        return [item]

    def _fill(self, items: Iterable[T], _stdin: object) -> None:
        """Queue every item, then the iterator's exception or StopIteration to mark the end.

        `_stdin` only holds a reference to stdin, which `items` may be reading. If the interpreter finalized stdin at
        exit while this thread is blocked in a read, the process would abort.
        """
        try:
            for item in items:
                self._queue.put(item)
        except Exception as error:
            self._queue.put(error)
        else:
            self._queue.put(StopIteration())


def _format_rows(batch: list[Line], result: rpc.Generation) -> Iterator[str]:
    """Yield a JSON line for each text of a batch, with its embedding."""
    for index, ((line_number, text), encoded_vector) in enumerate(zip(batch, result["vectors"], strict=True)):
        fields = format_json({"line": line_number, "text": text, "truncated": index in result["truncated"]})
        # Format the vector by hand and splice it in: 9 digits identify a float32, and the json module would print 17.
        vector = decode_vector(encoded_vector)
        values = ",".join(["%.9g"] * len(vector)) % vector
        yield f'{fields.removesuffix("}")}, "embedding": [{values}]}}\n'
