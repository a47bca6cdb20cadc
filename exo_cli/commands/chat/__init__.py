"""`exo chat [PROMPT]`: send one prompt to a model, or start an interactive session.

The response streams to stdout; everything else goes to stderr. If no node is running, the command starts one on
demand. That node keeps the model loaded for later commands, and exits once it has been idle for a while.
"""

import math
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Annotated, Any

import typer

from exo_cli.api import AnswerFormat, EndpointOption, Host, chat_options, normalize_model_name, parse_keep_alive
from exo_cli.cmdutil.chat_store import open_store
from exo_cli.commands.chat.file_names import NAME_SEPARATOR, FileListCommand, warn_of_file_names
from exo_cli.commands.chat.history import (
    build_snapshot,
    check_last_chat_is_saved,
    collect_settings,
    mark_unsaved,
    resume_chat,
    save_chat,
    set_history_tag,
)
from exo_cli.commands.chat.images import find_image_paths
from exo_cli.commands.chat.model_hint import is_model_name
from exo_cli.commands.chat.request import (
    MAX_PROMPT_BYTES,
    PROMPT_TOO_LONG,
    read_prompt_file,
    read_stdin_text,
)
from exo_cli.commands.chat.session import (
    Conversation,
    apply_defaults,
    attach_named_images,
    choose_model,
    load_last_model,
    require_model,
    set_keep_alive,
    stream_response,
)
from exo_cli.config.input_files import read_image
from exo_cli.config.settings import implicit_options, is_option_set
from exo_cli.engine.client import Client
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8
from exo_cli.ui import views

Model = Annotated[
    str | None,
    typer.Option(
        "--model",
        "-m",
        metavar="MODEL",
        help="Model to use; downloaded and loaded if needed.",
        show_default="the ready model, else the last used, else ask",
    ),
]
File = Annotated[
    list[str] | None,
    typer.Option(metavar="FILE", help="Add files, folders or patterns to the prompt. Repeatable; - is stdin."),
]
ImageFile = Annotated[
    list[str] | None,
    typer.Option(metavar="FILE", help="Add PNG, JPEG, WebP or GIF images to the prompt. Repeatable; - is stdin."),
]
Continue = Annotated[
    bool,
    typer.Option("--continue", "-c", help="Continue the last saved chat. It keeps its model and settings."),
]
ConversationId = Annotated[
    str | None,
    typer.Option("--conversation", metavar="CONVERSATION", help="Continue the chat with this ID or name."),
]
SaveAs = Annotated[
    str | None,
    typer.Option(metavar="NAME", help="Save the chat under a name. One that has another name is copied."),
]
Interactive = Annotated[bool, typer.Option("--interactive", "-i", help="Stay in a session after answering the prompt.")]
KeepAlive = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Idle time before the model is unloaded (e.g. 10m), or forever.",
        show_default="the loaded model's, else the node's",
    ),
]
HideThinking = Annotated[bool, typer.Option("--hide-thinking", help="Do not print the reasoning to stderr.")]
TopLogprobs = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=20,
        metavar="N",
        help="Include each token's logprob and the top N candidates; requires -o json or jsonl.",
    ),
]
Timeout = Annotated[
    float | None,
    typer.Option(
        metavar="TIME", help="Time limit per response, including queuing and model loading.", show_default="no limit"
    ),
]
Stdin = Annotated[bool, typer.Option("--stdin/--no-stdin", help="Append piped stdin to the prompt.")]
History = Annotated[
    bool,
    typer.Option(
        "--history/--no-history",
        help="Save the conversation in exo history, and a session's input.",
        show_default="at a terminal",
    ),
]
Start = Annotated[bool, typer.Option("--start/--no-start", help="Start a node on demand if none is running.")]
Place = Annotated[bool, typer.Option("--place/--no-place", help="Load the model if needed.")]
Raw = Annotated[bool, typer.Option("--raw/--no-raw", help="Do not render Markdown on a terminal.")]
Stats = Annotated[bool, typer.Option("--stats", help="Print token counts and timing to stderr.")]
Output = Annotated[AnswerFormat, typer.Option("--output", "-o", help="Output format.")]

_NO_PROMPT = "no prompt: pass an argument or pipe text to stdin"

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command(cls=FileListCommand)
@chat_options.with_option_flags(chat_options.RequestOptions, chat_options.TemplateOptions)
def chat(
    ctx: typer.Context,
    prompt: Annotated[
        list[str] | None,
        typer.Argument(metavar="PROMPT", help="Prompt words, or - for stdin. Piped stdin is appended."),
    ] = None,
    model: Model = None,
    file: File = None,
    image: ImageFile = None,
    top_logprobs: TopLogprobs = None,
    timeout: Timeout = None,
    read_stdin: Stdin = True,
    start: Start = True,
    place: Place = True,
    stats: Stats = False,
    raw: Raw = False,
    output: Output = AnswerFormat.TEXT,
    endpoint: EndpointOption = None,
    history: History = True,
    resume: Continue = False,
    keep_alive: KeepAlive = None,
    hide_thinking: HideThinking = False,
    interactive: Interactive = False,
    conversation_id: ConversationId = None,
    save_as: SaveAs = None,
    **flags: Any,
) -> None:
    """Chat with a model.

    Given a PROMPT, --file or text on stdin, print one response and exit. Otherwise, or with --interactive, start a
    session: Ctrl-C cancels a response, Ctrl-D exits, and /help lists commands. An image file that PROMPT or
    a typed message names is attached, if the model accepts images.

    --file also takes the file names that follow it, as in --file *.md; put -- before a prompt that may be a file's
    name. In a folder, it skips what is hidden, ignored by Git, possibly secret or not text. Among several names, what
    Git ignores is skipped too, and a possible secret is an error. A file that is named alone is always sent.

    Each prompt fills the {NAME} of a --template, or of a preset's. Several names take the keys of a JSON object.

    Conversations are saved, and exo history lists them. If neither stdin, stdout nor stderr is a terminal, that takes
    --history or --save-as. With --conversation NAME --save-as NAME, a conversation is continued, or started if it does
    not exist. When one outgrows the context, the model no longer sees its oldest turns.

    The model is loaded first if needed, provided it fits. If no node is running on this machine, one is started, which
    exits after five idle minutes.

    Exit with code 7 if the token limit or the context ends the response before any answer, or cuts off a response to
    --labels, a schema or --tools. An answer that is cut off for a loop also gives 7.
    """
    host = Host.of(ctx)
    words = prompt or []
    typed_text = " ".join(words)
    prompt_argument = typed_text if words else None
    files = file or []
    images = NAME_SEPARATOR.join(image).split(NAME_SEPARATOR) if image else []
    is_stdin_free = _is_stdin_free([prompt_argument, *chat_options.list_input_files(flags), *files, *images])
    cli_option_names = ctx.params.keys() - implicit_options(ctx).keys()  # the options on the command line
    requested_model = normalize_model_name(model) if model else model
    conversation = Conversation(
        model=requested_model,  # Placing the model replaces this with the full model ID or the preset's name.
        requested_model=requested_model,  # This keeps the name that the user gave.
        auto_place=place,
        sampling=chat_options.build_sampling_params(flags),
        stop=flags["stop"] or [],
        timeout_seconds=timeout,
        format=host.resolve_format(output, is_given=is_option_set(ctx, "output")),
        stats=stats,
        raw=raw,
        shows_reasoning=not hide_thinking,
        template=chat_options.read_template(ctx, host.console.note),
        new_name=save_as,
        keep_alive_seconds=parse_keep_alive(keep_alive),
        request_options=chat_options.build_request_options(ctx, host.console.note),
    )
    _set_top_logprobs(conversation, top_logprobs)
    if system_prompt := chat_options.read_system_prompt(ctx):
        conversation.set_system_prompt(system_prompt)
    conversation.initial_snapshot = build_snapshot(conversation)
    conversation.defaults = _collect_defaults(ctx, conversation)

    resume = resume or conversation_id is not None
    if model is None and not resume:
        _warn_if_model_name(host, words)
    attached_texts = _read_files(host, conversation, files, images)
    full_prompt = _build_prompt(host, prompt_argument, attached_texts, read_stdin and is_stdin_free)
    if full_prompt is None and files and not interactive:  # They are all images.
        raise UsageError(_NO_PROMPT, 'exo chat "Describe this"')
    if resume:
        _resume(host, conversation, conversation_id, words, cli_option_names)
    if save_as is not None:
        _prepare_name(host, conversation, save_as, history, cli_option_names)
        history = True
    warn_of_file_names(host, words, [*conversation.messages, {"content": full_prompt}], "--file")

    # Image files that `typed_text` names are attached. Text from files and stdin is untrusted, so it is left out.
    if full_prompt is None or interactive:
        from exo_cli.commands.chat.repl import Repl, run_session

        with _connect_session(host, conversation, start) as client:
            repl = Repl(host, client, conversation, history, cli_option_names)
            run_session(repl, full_prompt, typed_text=typed_text)
        return
    conversation.add_prompt(full_prompt)
    is_saved = history and _is_worth_saving(host, conversation, cli_option_names)
    set_history_tag(host, conversation, is_saved=is_saved)
    conversation.on_answer = partial(_end_exchange, host, conversation, history, is_saved)
    _run_single_prompt(host, conversation, start, typed_text)


def _collect_defaults(ctx: typer.Context, conversation: Conversation) -> dict[str, Any]:
    """Return the settings of a new conversation that come from the config, and that a preset may override."""
    settings = collect_settings(conversation) | {"system": conversation.system_prompt}
    return {key: settings.get(key) for key in chat_options.list_configured_keys(ctx)}


def _is_worth_saving(host: Host, conversation: Conversation, cli_option_names: set[str]) -> bool:
    """Return whether a single exchange is saved: at a terminal, on request, or under a name."""
    has_name = bool(conversation.new_name or (conversation.saved and conversation.saved.name))
    return host.console.has_terminal or "history" in cli_option_names or has_name


def _prepare_name(host: Host, conversation: Conversation, name: str, history: bool, cli_option_names: set[str]) -> None:
    """Raise ExoError unless the conversation can be saved under a name. One that has another name becomes a copy."""
    if not history and "history" in cli_option_names:
        raise UsageError("--save-as cannot be combined with --no-history", "exo chat --help")
    with open_store(host) as store:
        store.check_name(name, conversation.saved)
    if conversation.saved and conversation.saved.name not in (None, name):
        host.console.note(f"continuing in a copy named {name}; {conversation.saved.name} stays as it is")
        conversation.saved = None


def _resume(
    host: Host, conversation: Conversation, chat_id: str | None, words: Sequence[str], cli_option_names: set[str]
) -> None:
    """Load the conversation with an ID or name, or else the last one. `words` are the prompt's arguments."""
    with open_store(host) as store:
        try:
            saved = store.find(chat_id)
        except NotFoundError:
            if chat_id is not None and chat_id == conversation.new_name:  # --save-as creates it.
                return
            raise
        if chat_id is None and words:
            with suppress(NotFoundError):
                _check_first_word(host, words, is_newest=store.find(words[0]).id == saved.id)
    if chat_id is None:
        check_last_chat_is_saved(host, saved, cli_option_names)
    resume_chat(host, conversation, saved, cli_option_names)


def _check_first_word(host: Host, words: Sequence[str], *, is_newest: bool) -> None:
    """Refuse `-c ID PROMPT`. An ID alone only gets a warning, because "2" may answer the model's question."""
    hint = Hint(" ".join(map(quote, ["exo", "chat", "--conversation", *words])), "continues that conversation")
    if len(words) > 1:
        advice = Hint.advice(f"to send {words[0]} as part of the prompt, put the whole prompt in quotes")
        raise UsageError("--continue takes no ID or name", hint, advice)
    if not is_newest:
        host.console.warning(f"--continue takes no ID or name, so {words[0]} is the prompt", hint)


def _warn_if_model_name(host: Host, words: Sequence[str]) -> None:
    if words and is_model_name(word := words[0], load_last_model(host)):
        host.console.info(f"warning: sending {word!a} as the prompt; to chat with that model: exo chat -m {word}")


def _end_exchange(host: Host, conversation: Conversation, history: bool, is_saved: bool, answer: str) -> int | None:
    """Add a single prompt's answer, and return the conversation's ID if that is saved."""
    conversation.add_answer(answer)
    previous = conversation.saved
    if is_saved:
        save_chat(host, conversation, is_session=False)
    elif history and previous:
        host.console.info("this exchange was not saved: without a terminal, that needs --history")
    return conversation.saved.id if conversation.saved and conversation.saved is not previous else None


def _set_top_logprobs(conversation: Conversation, count: int | None) -> None:
    if count is None:
        return
    if conversation.format == AnswerFormat.TEXT:
        raise UsageError("--top-logprobs requires -o json or -o jsonl", "exo chat --top-logprobs 3 -o json")
    conversation.request_options["top_logprobs"] = count


def _is_stdin_free(files: Sequence[str | None]) -> bool:
    """Return whether no argument or option reads stdin (`-`). Raise UsageError if more than one does."""
    if (count := files.count("-")) > 1:
        raise UsageError("only one argument or option can read stdin (-)", "exo chat --help")
    return not count


def _read_files(host: Host, conversation: Conversation, values: Sequence[str], images: Sequence[str]) -> list[str]:
    """Return the texts of --file, and add its images and those of --image to the conversation."""
    conversation.pending_images = [read_image(name, "--image") for name in images]
    if not values:
        return []
    from exo_cli.commands.chat.attachments import Attachments

    attachments = Attachments(host, "--file")
    attachments.read([value.split(NAME_SEPARATOR) for value in values])
    if any(value != "-" and not os.path.isfile(value) for value in values):  # noqa: PTH113
        host.console.note(attachments.describe())
    conversation.pending_images += attachments.images
    conversation.skipped_files += attachments.list_skipped()
    return attachments.texts


def _build_prompt(host: Host, argument: str | None, attachments: Sequence[str], read_stdin: bool) -> str | None:
    """Join the argument, files and stdin with blank lines. Return None to request an interactive session."""
    if argument == "-":
        argument = read_prompt_file(host, "-", option="")
    has_other_input = argument is not None or bool(attachments)
    stdin_text = read_stdin_text(host, beside_argument=has_other_input) if read_stdin else None
    _warn_if_image_named(host, stdin_text or "")

    nonblank_parts = [part.rstrip("\n") for part in (argument, *attachments, stdin_text) if part and part.strip()]
    if nonblank_parts:
        prompt = replace_invalid_utf8("\n\n".join(nonblank_parts))
        if len(prompt.encode()) > MAX_PROMPT_BYTES:
            raise UsageError(PROMPT_TOO_LONG, "head -c 10000 FILE | exo chat")
        return prompt
    if argument is None and host.console.stdin_is_tty:
        return None
    raise UsageError(_NO_PROMPT, 'exo chat "Say hello"')


def _warn_if_image_named(host: Host, piped_text: str) -> None:
    """Warn if piped text names an image file. Such text is untrusted, so the image is not attached."""
    if image_paths := find_image_paths(piped_text):
        path = image_paths[0]
        if os.path.isfile(path):  # noqa: PTH113
            host.console.warning(f"only the name of {path} is sent; to attach it, add --image {quote(path)}")


def _run_single_prompt(host: Host, conversation: Conversation, start: bool, typed_text: str) -> None:
    """Stream one response and add it to the conversation, starting a node if needed."""
    previous = conversation.saved
    conversation.start_turn()
    with host.connect_and_set_up("chat", start=start, timeout_seconds=conversation.timeout_seconds) as client:
        if host.is_interactive:  # An installation does not count toward --timeout.
            conversation.start_turn()
        try:
            choose_model(host, client, conversation)
            attach_named_images(host, client, conversation, typed_text)
            stream_response(host, client, conversation)
        except KeyboardInterrupt, BrokenPipeError:  # The reader of a pipe may leave early, as head does.
            is_unanswered = conversation.messages[-1]["role"] == "user"
            if is_unanswered and conversation.on_answer and conversation.keep_partial_answer():
                conversation.on_answer(conversation.messages.pop()["content"])
            raise
        finally:  # A failure may have followed part of an answer.
            if conversation.saved is previous and conversation.writer and conversation.writer.has_output:
                mark_unsaved(host, conversation)
        _warn_if_keep_alive_is_cut(host, client, conversation)


def _warn_if_keep_alive_is_cut(host: Host, client: Client, conversation: Conversation) -> None:
    """Warn if the node runs on demand, and would exit before --keep-alive has passed."""
    if conversation.keep_alive_seconds is None or "on_demand" not in client.hello:
        return
    temporary = client.call(rpc.status())["item"].get("temporary")
    keep_alive_seconds = conversation.keep_alive_seconds or math.inf
    if temporary and keep_alive_seconds > temporary["idle_timeout_seconds"]:
        message = f"--keep-alive is cut short: the node {views.format_node_exit(temporary)}"
        host.console.warning(message, Hint("exo node start --detach", "keeps it running"))


def _reopen_stdin_on_terminal(host: Host) -> None:
    """Make stdin read from stderr's terminal. Raises UsageError if stderr is not one."""
    if not host.console.err.isatty():
        raise UsageError("--interactive requires a terminal", "exo chat --help")
    stdin_fd = 0
    os.dup2(host.console.err.fileno(), stdin_fd)  # Opening /dev/tty would not do, because macOS cannot poll it.
    sys.stdin = open(stdin_fd, encoding="utf-8", errors="surrogateescape", closefd=False)  # noqa: SIM115


@contextmanager
def _connect_session(host: Host, conversation: Conversation, start: bool) -> Iterator[Client]:
    """Prepare an interactive session and yield its connection to the node.

    Stdin is switched to the terminal if it was piped. If the user named a model, that model is placed if needed.
    """
    if not host.console.stdin_is_tty:  # The first prompt was piped in.
        _reopen_stdin_on_terminal(host)
    if "tools" in conversation.request_options:  # A session has no way to send tool results back to the model.
        raise UsageError(
            "--tools requires a prompt and no session, which cannot return tool results", "exo chat --help"
        )
    with host.connect_and_set_up("chat", start=start, timeout_seconds=conversation.timeout_seconds) as client:
        choose_model(host, client, conversation)
        if conversation.model is not None:
            instance = require_model(host, client, conversation)  # This places a missing model, or raises.
            if conversation.keep_alive_seconds is not None:
                set_keep_alive(host, client, instance["instance_id"], conversation.keep_alive_seconds)
        apply_defaults(host, client, conversation)
        yield client
        _warn_if_keep_alive_is_cut(host, client, conversation)
