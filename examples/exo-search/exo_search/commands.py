"""`exo search`: the arguments and output of its subcommands."""

from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import (
    AnswerFormat,
    AnswerWriter,
    BadStateError,
    Client,
    Column,
    EndpointOption,
    ExoError,
    Hint,
    Host,
    JsonObject,
    Kind,
    NotFoundError,
    OutputOption,
    UsageError,
    quote,
    rpc,
)
from exo_search.index import delete_index
from exo_search.models import Model
from exo_search.retrieval import MAX_MATCHES, Match, drop_irrelevant, find_matches, update_index

app = typer.Typer(help="Search a folder, and answer questions from its files.")

_DEFAULT_RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
_DEFAULT_TOP = 4
_PREVIEW_CHARACTERS = 60
_INSTRUCTION = "Answer the question from the excerpts above. If they do not contain the answer, say so."

_SOURCE_COLUMNS = (
    Column("FILE", lambda item: item["path"]),
    Column("LINES", lambda item: f"{item['first_line']}-{item['last_line']}"),
    Column("SCORE", lambda item: f"{item['score']:.1f}"),
)
_TEXT_COLUMN = Column("TEXT", lambda item: " ".join(item["text"].split())[:_PREVIEW_CHARACTERS])
SOURCE = Kind(document="Passage", name="file", key="path", columns=_SOURCE_COLUMNS)
PASSAGE = Kind(document="Passage", name="file", key="path", columns=(*_SOURCE_COLUMNS, _TEXT_COLUMN))
UPDATE = Kind(document="IndexUpdate", name="folder", key="folder", columns=())
ANSWER = Kind(document="Answer", name="task", key="task_id", columns=())

Folder = Annotated[Path, typer.Argument(metavar="FOLDER", readable=False, help="Folder, with its subfolders.")]
Question = Annotated[str, typer.Argument(metavar="QUESTION", help="What to look for.")]
Reranker = Annotated[str, typer.Option(metavar="MODEL", help="Model that orders the nearest passages.")]
Top = Annotated[int, typer.Option(min=1, max=MAX_MATCHES, metavar="N", help="Maximum number of passages.")]


@app.command()
def index(
    ctx: typer.Context,
    folder: Folder,
    embedding_model: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL", help="Model that embeds the folder from now on.", show_default="all-MiniLM-L6-v2 at first"
        ),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Create or update a folder's index, as find and ask also do."""
    host = Host.of(ctx)
    _check_folder(folder)
    with host.connect_or_start("search") as client:
        counts = update_index(host, client, folder, embedding_model)._asdict()
    summary = ", ".join(f"{count} {change}" for change, count in counts.items())
    host.show_outcome(UPDATE, {"item": {"folder": str(folder), **counts}}, f"files: {summary}")


@app.command()
def find(
    ctx: typer.Context,
    folder: Folder,
    question: Question,
    reranker: Reranker = _DEFAULT_RERANKER,
    top: Top = _DEFAULT_TOP,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """List the passages that best match a question."""
    host = Host.of(ctx)
    _check_folder(folder)
    _check_question(question)
    with host.connect_or_start("search") as client:
        matches = find_matches(host, client, folder, question, reranker)[:top]
    host.show_list(PASSAGE, {"items": _build_items(folder, matches)})


@app.command()
def ask(
    ctx: typer.Context,
    folder: Folder,
    question: Question,
    model: Annotated[
        str | None,
        typer.Option("--model", "-m", metavar="MODEL", help="Model that answers.", show_default="the placed one"),
    ] = None,
    reranker: Reranker = _DEFAULT_RERANKER,
    top: Top = _DEFAULT_TOP,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Answer a question, and list the passages that the model was given."""
    host = Host.of(ctx)
    _check_folder(folder)
    _check_question(question)
    with host.connect_or_start("search") as client:
        chat_model = _load_chat_model(host, client, model)
        matches = drop_irrelevant(find_matches(host, client, folder, question, reranker)[:top])
        excerpts = [match.passage.titled_text for match in matches]
        text, result = _answer(host, chat_model, "\n\n".join([*excerpts, _INSTRUCTION, f"Question: {question}"]))
    sources = _build_items(folder, matches)
    if host.prints_default_table:
        host.console.text("\n")
        host.show_list(SOURCE, {"items": sources})
    else:
        host.show_item(ANSWER, {"item": {**result, "text": text, "sources": sources}})


@app.command()
def forget(ctx: typer.Context, folder: Folder) -> None:
    """Delete a folder's index, which holds a copy of its text."""
    host = Host.of(ctx)
    if not delete_index(host, folder):
        raise NotFoundError(f"{folder} has no index", Hint.advice("name the folder as it was when you indexed it"))
    host.console.info(f"deleted the index of {folder}")


def _check_folder(folder: Path) -> None:
    if not folder.is_dir():
        raise NotFoundError(f"no such folder: {folder}", f"ls -ld {quote(folder)}")


def _check_question(question: str) -> None:
    if not question.strip():
        raise UsageError("the question is empty", "exo search --help")


def _load_chat_model(host: Host, client: Client, name: str | None) -> Model:
    try:
        return Model(host, client, name, "completion")
    except ExoError as error:
        if name is None and error.code in {"no_instance", "several_models"}:
            error.hints = (Hint.advice("choose a model with -m MODEL"), "exo ls")
        raise


def _answer(host: Host, model: Model, prompt: str) -> tuple[str, rpc.Generation]:
    """Return the answer and how it ended. Stream it too, unless the output is data. Raises BadStateError if empty."""
    writer = AnswerWriter(host.console, AnswerFormat.TEXT if host.prints_default_table else AnswerFormat.JSON)
    try:
        result = model.chat(prompt, writer.write_text)
    finally:
        writer.end()
    if not writer.text.strip():
        raise BadStateError("the model gave no answer", Hint.advice("choose another with -m MODEL"), code="no_answer")
    if cause := result.get("cut_by"):
        host.console.warning(f"the answer is incomplete ({cause})")
    return writer.text, result


def _build_items(folder: Path, matches: list[Match]) -> list[JsonObject]:
    """Return the matches as output, with paths that start with the folder as the user named it."""
    return [{**passage._asdict(), "path": str(folder / passage.path), "score": score} for passage, score in matches]
