"""`exo history`: list, search, print and delete the conversations that `exo chat` has saved."""

import math
import re
import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import (
    BadStateError,
    FailedError,
    HeadersOption,
    Hint,
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    catalog_name,
    quote,
)
from exo_cli.cmdutil.chat_store import INPUT_HISTORY_FILE, SavedChat, open_store, read_unsaved_marker
from exo_cli.cmdutil.transcript import format_markdown
from exo_cli.config.settings import implicit_options
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.system.home.saved_prefixes import delete_saved_prefixes
from exo_cli.schemas.documents import Conversation
from exo_cli.ui import confirm
from exo_cli.ui.display_names import shorten_model_name
from exo_cli.ui.table import Role, truncate
from exo_cli.ui.views import Column, Item, Kind, field_formatter

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

_DEFAULT_LAST = 20
_EXCERPT_CHARACTERS = 200
_EXCERPT_COLUMNS = 40
_MIN_EXCERPT_COLUMNS = 16
_CHARACTERS_BEFORE_MATCH = 12
_MAX_FOLDED_CHARACTERS = 3  # the most that `casefold` makes of one character


def _format_model(item: Item) -> str:
    """Return a catalog model's short name, whichever name the chat has stored, or the end of a path."""
    return re.sub(r"^/.*/", "…/", catalog_name(item["model"] or "-"))


def _format_tokens(item: Item) -> str:
    """Return the length of all answers, as far as it is known."""
    counts = [usage["tokens"] for usage in item["usage"] if usage]
    return str(sum(counts)) if counts else "-"


_CONVERSATION = Kind(
    "Conversation",
    "conversation",
    "id",
    (
        Column("ID", field_formatter("id")),
        Column("NAME", field_formatter("name"), hides_if_empty=True),
        Column("UPDATED", lambda item: item["updated_at"][:16].replace("T", " ")),
        Column("MODEL", _format_model, elastic=True, role=Role.MODEL),
        Column("TURNS", field_formatter("turns"), wide=True),
        Column("TOKENS", _format_tokens, wide=True),
    ),
)
ConversationArgument = Annotated[
    str | None, typer.Argument(metavar="CONVERSATION", help="ID or name.", show_default="the newest")
]
LastOption = Annotated[
    int, typer.Option("--last", "-n", metavar="N", min=0, max=10**9, help="List the newest N, or all for 0.")
]
SinceOption = Annotated[
    float | None, typer.Option(metavar="TIME", min=0, help="List only those updated within TIME (e.g. 2h or 7d).")
]
ModelOption = Annotated[
    str | None, typer.Option("--model", "-m", metavar="MODEL", help="List only those whose model's name contains this.")
]


@app.callback()
def history(
    ctx: typer.Context,
    last: LastOption = _DEFAULT_LAST,
    since: SinceOption = None,
    model: ModelOption = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """List, search, print and delete saved conversations.

    exo chat saves each conversation at a terminal, on this machine only, and exo chat --conversation ID continues one.
    Only exo history rm deletes them. To save nothing, run exo config set chat.history false.
    """
    if ctx.invoked_subcommand is None:
        search(ctx, [], last, since, model)
        return
    for name in ("last", "since", "model"):
        if name not in implicit_options(ctx):
            hint = f"exo history list --{name} {quote(str(ctx.params[name]))}"
            raise UsageError(f"--{name} cannot precede {ctx.invoked_subcommand}", hint)


app.command("list", help="List conversations, newest first (same as exo history).")(history)


@app.command()
def search(
    ctx: typer.Context,
    words: Annotated[list[str], typer.Argument(metavar="TEXT", help="Literal texts that must all occur, in any case.")],
    last: LastOption = _DEFAULT_LAST,
    since: SinceOption = None,
    model: ModelOption = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """List the conversations that contain some text."""
    host = Host.of(ctx)
    start_time = -math.inf if since is None else time.time() - since  # noqa: TID251 - the CLI is the shell
    with open_store(host) as store:
        chats = (saved for saved in store.search(words, start_time) if not model or _has_model(saved, model))
        matches = [_summarize(saved, words) for saved in islice(chats, last + 1 if last else None)]
    items = matches[: last or None]
    is_filtered = words or model or since is not None
    kind = _add_excerpt_column(items, host.console.columns)
    host.show_list(kind, {"items": items}, "no conversation matches" if is_filtered else "no conversation is saved")
    if len(items) < len(matches):
        host.console.info(f"these are the newest {last}; --last 0 lists all")


def _has_model(saved: SavedChat, text: str) -> bool:
    """Return whether a conversation's model contains `text`. A catalog model may be stored under either name."""
    model = str(saved.snapshot.get("model") or "")
    return text.lower() in model.lower() or shorten_model_name(text).lower() in shorten_model_name(model).lower()


def _add_excerpt_column(items: Sequence[Conversation], terminal_columns: int | None) -> Kind:
    """Return the list's kind, with excerpts that take what the other columns leave of a terminal."""
    width = _EXCERPT_COLUMNS
    if terminal_columns:
        rows = [{**item, "model": shorten_model_name(item["model"] or "-")} for item in items]
        width = terminal_columns
        for column in _CONVERSATION.columns:
            cells = {str(column.cell(row)) for row in rows}
            if not column.wide and not (column.hides_if_empty and cells == {"-"}):
                width -= max(map(len, [column.header, *cells])) + len("   ")
        width = max(width, _MIN_EXCERPT_COLUMNS)
    excerpt = Column("TEXT", lambda item: truncate(item["excerpt"], width), elastic=True)
    return replace(_CONVERSATION, columns=(*_CONVERSATION.columns, excerpt))


def _find_ignoring_case(text: str, word: str) -> int:
    """Return the position of `word` in `text`, or 0. Folding makes some characters longer, such as ß."""
    position = 0
    folded_distance = text.casefold().find(word.casefold())
    while folded_distance > 0:
        step = max(1, folded_distance // _MAX_FOLDED_CHARACTERS)  # This cannot pass the match.
        folded_distance -= len(text[position : position + step].casefold())
        position += step
    return position


def _summarize(saved: SavedChat, words: Sequence[str] = ()) -> Conversation:
    messages = saved.snapshot["messages"]
    prompts = [message["content"] for message in messages if message["role"] == "user"]
    text = prompts[0] if prompts else ""
    if words:
        text = "\n".join(message["content"] for message in messages)
        position = _find_ignoring_case(text, words[0])
        if position > _CHARACTERS_BEFORE_MATCH:
            text = f"…{text[position - _CHARACTERS_BEFORE_MATCH :]}"
    summary: Conversation = {
        "id": saved.id,
        "updated_at": datetime.fromtimestamp(saved.updated_at, UTC).astimezone().isoformat(timespec="seconds"),
        "model": saved.snapshot.get("model"),
        "turns": len(prompts),
        "excerpt": " ".join(text[:_EXCERPT_CHARACTERS].split()),
        "usage": list(saved.usage),
    }
    if saved.name:
        summary["name"] = saved.name
    return summary


@app.command()
def show(ctx: typer.Context, conversation: ConversationArgument = None, output: OutputOption = None) -> None:
    """Print a conversation."""
    host = Host.of(ctx)
    with open_store(host) as store:
        saved = store.find(conversation)
    if not host.allows_summary:
        details = {"messages": saved.snapshot["messages"], "settings": saved.snapshot.get("settings", {})}
        host.show_item(_CONVERSATION, {"item": {**_summarize(saved), **details}})
        return
    host.console.text(format_markdown(saved.snapshot["messages"]))
    if host.console.on_terminal:
        host.console.info(f"to continue it: exo chat --conversation {saved.id}")


@app.command()
def answer(ctx: typer.Context, conversation: ConversationArgument = None) -> None:
    """Print only the last answer of a conversation.

    Without CONVERSATION, exit with code 7 if the last chat was not saved, instead of printing an older answer.
    """
    host = Host.of(ctx)
    with open_store(host) as store:
        saved = store.find(conversation)
    if conversation is None and read_unsaved_marker(host) is not None:
        hint = Hint(f"exo history answer {saved.id}", "prints the newest answer that was saved")
        raise BadStateError("the last chat was not saved", hint)
    answers = [message["content"] for message in saved.snapshot["messages"] if message["role"] == "assistant"]
    if not answers:
        raise NotFoundError(f"conversation {saved.name or saved.id} has no answer", "exo history")
    host.console.text(answers[-1].removesuffix("\n") + "\n")


@app.command()
def rename(
    ctx: typer.Context,
    conversation: Annotated[str, typer.Argument(metavar="CONVERSATION", help="ID or name.")],
    name: Annotated[str, typer.Argument(metavar="NAME", help="New name, which works wherever an ID does.")],
) -> None:
    """Give a conversation a name."""
    host = Host.of(ctx)
    with open_store(host, writes=True) as store:
        saved = store.rename(store.find(conversation), name)
    host.console.info(f"conversation {saved.id} is now named {name}")


@app.command()
def rm(
    ctx: typer.Context,
    conversations: Annotated[list[str] | None, typer.Argument(metavar="CONVERSATION", help="IDs or names.")] = None,
    deletes_all: Annotated[bool, typer.Option("--all", help="Delete all conversations.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt for --all.")] = False,
) -> None:
    """Delete conversations, and the input that the Up key recalls from them.

    This also deletes all prefixes that --save-prefixes has saved on this machine.
    """
    from exo_cli.ui.line_editor import InputHistory

    host = Host.of(ctx)
    if bool(conversations) == deletes_all:
        raise UsageError("give either the IDs of conversations or --all", "exo history")
    if deletes_all and not yes:
        question = "Delete all saved conversations?"
        confirm.require_confirmation(host.console, question, subject="to delete all", hint="exo history rm --all --yes")
    input_path = host.paths.state / INPUT_HISTORY_FILE
    with open_store(host, writes=True) as store:
        if conversations:
            deleted = {saved.id: saved.snapshot["messages"] for saved in map(store.find, conversations)}
            n_deleted = len(deleted)
            for chat_id in deleted:
                store.delete(chat_id)
            texts = [
                each["content"] for messages in deleted.values() for each in messages if each["role"] != "assistant"
            ]
            InputHistory(input_path, lambda: True).forget("\n".join(texts))
        else:
            n_deleted = store.clear()
            input_path.unlink(missing_ok=True)
        try:  # Within the transaction, so that the command can be repeated after a failure.
            delete_saved_prefixes(host.paths.prefixes)
        except OSError as error:
            message = f"cannot delete {error.filename}: {error.strerror}"
            raise FailedError(message, f"ls -ld {quote(Path(error.filename).parent)}") from None
    host.console.info(f"deleted {format_count(n_deleted, 'conversation')}")
