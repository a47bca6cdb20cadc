"""`exo history`: list, search, print and delete the conversations that `exo chat` has saved."""

from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Annotated

import typer

from exo_cli.api import HeadersOption, Host, OutputOption, UsageError
from exo_cli.cmdutil.chat_store import INPUT_HISTORY_FILE, SavedChat, open_store
from exo_cli.config.settings import implicit_options
from exo_cli.engine.core.lib.units import format_count
from exo_cli.schemas.documents import Conversation
from exo_cli.ui import confirm
from exo_cli.ui.table import Role, truncate
from exo_cli.ui.views import Column, Kind, field_formatter

app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

_DEFAULT_LAST = 20
_EXCERPT_CHARACTERS = 200
_EXCERPT_COLUMNS = 40
_CHARACTERS_BEFORE_MATCH = 12
_MAX_FOLDED_CHARACTERS = 3  # the most that `casefold` makes of one character
_CONVERSATION = Kind(
    "Conversation",
    "conversation",
    "id",
    (
        Column("ID", field_formatter("id")),
        Column("UPDATED", lambda item: item["updated_at"][:10]),
        Column("MODEL", field_formatter("model"), elastic=True, role=Role.MODEL),
        Column("TURNS", field_formatter("turns"), wide=True),
        Column("TEXT", lambda item: truncate(item["excerpt"], _EXCERPT_COLUMNS), elastic=True),
    ),
)
LastOption = Annotated[
    int, typer.Option("--last", "-n", metavar="N", min=0, max=10**9, help="List the newest N, or all for 0.")
]


@app.callback()
def history(
    ctx: typer.Context, last: LastOption = _DEFAULT_LAST, output: OutputOption = None, headers: HeadersOption = True
) -> None:
    """List, search, print and delete saved conversations.

    exo chat saves each conversation at a terminal, on this machine only, and exo chat --conversation ID continues one.
    Only exo history rm deletes them. To save nothing, run exo config set chat.history false.
    """
    if ctx.invoked_subcommand is None:
        search(ctx, [], last)
    elif "last" not in implicit_options(ctx):
        raise UsageError(f"--last cannot precede {ctx.invoked_subcommand}", f"exo history list --last {last}")


@app.command("list")
def list_conversations(
    ctx: typer.Context, last: LastOption = _DEFAULT_LAST, output: OutputOption = None, headers: HeadersOption = True
) -> None:
    """List conversations, newest first (same as exo history)."""
    search(ctx, [], last)


@app.command()
def search(
    ctx: typer.Context,
    words: Annotated[list[str], typer.Argument(metavar="TEXT", help="Literal texts that must all occur, in any case.")],
    last: LastOption = _DEFAULT_LAST,
    output: OutputOption = None,
    headers: HeadersOption = True,
) -> None:
    """List the conversations that contain some text."""
    host = Host.of(ctx)
    with open_store(host) as store:
        matches = [_summarize(saved, words) for saved in islice(store.search(words), last + 1 if last else None)]
    items = matches[: last or None]
    host.show_list(_CONVERSATION, {"items": items}, "no conversation matches" if words else "no conversation is saved")
    if len(items) < len(matches):
        host.console.info(f"these are the newest {last}; --last 0 lists all")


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
    return {
        "id": saved.id,
        "updated_at": datetime.fromtimestamp(saved.updated_at, UTC).astimezone().isoformat(timespec="seconds"),
        "model": saved.snapshot.get("model"),
        "turns": len(prompts),
        "excerpt": " ".join(text[:_EXCERPT_CHARACTERS].split()),
    }


@app.command()
def show(
    ctx: typer.Context,
    conversation: Annotated[
        str | None, typer.Argument(metavar="CONVERSATION", help="ID from exo history.", show_default="the newest")
    ] = None,
    output: OutputOption = None,
) -> None:
    """Print a conversation."""
    host = Host.of(ctx)
    with open_store(host) as store:
        saved = store.find(conversation)
    if not host.allows_summary:
        details = {"messages": saved.snapshot["messages"], "settings": saved.snapshot.get("settings", {})}
        host.show_item(_CONVERSATION, {"item": {**_summarize(saved), **details}})
        return
    for message in saved.snapshot["messages"]:
        attachments = f" ({format_count(len(message['images']), 'image')})" if message.get("images") else ""
        host.console.text(f"## {message['role']}{attachments}\n\n{message['content']}\n\n")
    if host.console.on_terminal:
        host.console.info(f"to continue it: exo chat --conversation {saved.id}")


@app.command()
def rm(
    ctx: typer.Context,
    conversations: Annotated[
        list[str] | None, typer.Argument(metavar="CONVERSATION", help="IDs from exo history.")
    ] = None,
    deletes_all: Annotated[bool, typer.Option("--all", help="Delete all conversations.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt for --all.")] = False,
) -> None:
    """Delete conversations, and the input that the Up key recalls from them."""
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
    host.console.info(f"deleted {format_count(n_deleted, 'conversation')}")
