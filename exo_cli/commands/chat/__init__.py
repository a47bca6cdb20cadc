"""`exo chat [PROMPT]`: talk to a model, once, in a pipe, or in a session.

The answer goes to stdout as it comes, everything else to stderr. Without a node it starts one for its own duration: the
node ends by itself when the last connection to it closes, however this process ends, so nothing is left running.

The options of `exo chat`: what each is called, and what its help says.
"""

from collections.abc import Sequence
from typing import Annotated

import typer

from exo_cli.api import AnswerFormat, EndpointOption, Host, model_name
from exo_cli.commands.chat.request import MOST_BYTES, TOO_LONG, piped, sampling_in, texts_of, wishes_in
from exo_cli.commands.chat.session import Talk, answer, converse, prepare
from exo_cli.engine.client import Client
from exo_cli.engine.client.daemon import start_solo
from exo_cli.engine.core.errors import UnavailableError, UsageError
from exo_cli.settings import is_given

DEFAULT_MAX_TOKENS = 512
"""A small model may never come to an end. On two cores of a CPU smollm2 says these in a minute."""

Model = Annotated[
    str | None,
    typer.Option(
        "--model",
        "-m",
        metavar="MODEL",
        help="Which model; placed when it is not.",
        show_default="the ready one, else the last used",
    ),
]
File = Annotated[
    list[str] | None,
    typer.Option(metavar="FILE", help="A text file that is part of the question (-: stdin); repeatable."),
]
System = Annotated[str | None, typer.Option(metavar="TEXT", help="Instructions before the conversation.")]
MaxTokens = Annotated[
    int, typer.Option(min=1, metavar="N", help="Stop after this many tokens.", show_default="512, or a full context")
]
Temperature = Annotated[
    float | None,
    typer.Option(
        min=0,
        max=10,
        metavar="T",
        help="How freely to choose; 0 takes the likeliest.",
        show_default="the model's, else 0.7",
    ),
]
TopP = Annotated[
    float | None,
    typer.Option(
        min=0.001,
        max=1,
        metavar="P",
        help="Choose from the likeliest that add up to this.",
        show_default="the model's, else 1.0, all",
    ),
]
TopK = Annotated[
    int | None,
    typer.Option(
        min=0, metavar="N", help="Choose from this many of the likeliest.", show_default="the model's, else 0, all"
    ),
]
MinP = Annotated[
    float | None,
    typer.Option(
        min=0,
        max=1,
        metavar="P",
        help="Leave out what is rarer, relative to the likeliest.",
        show_default="the model's, else 0.0, none",
    ),
]
RepetitionPenalty = Annotated[
    float | None,
    typer.Option(
        min=0.01,
        max=10,
        metavar="P",
        help="Above 1: choose less of what stood before, in the prompt too.",
        show_default="1.0, none",
    ),
]
RepetitionContext = Annotated[
    int | None,
    typer.Option(min=1, metavar="N", help="How many tokens back that looks.", show_default="64"),
]
PresencePenalty = Annotated[
    float | None,
    typer.Option(
        min=-2,
        max=2,
        metavar="P",
        help="Choose less of what the answer has said.",
        show_default="0.0, none",
    ),
]
FrequencyPenalty = Annotated[
    float | None,
    typer.Option(
        min=-2,
        max=2,
        metavar="P",
        help="The same, for each time that it was said.",
        show_default="0.0, none",
    ),
]
LogitBias = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOKEN=B",
        help="Add B (-100 to 100) to the odds of a token; repeatable. --top-logprobs tells its number.",
    ),
]
JsonSchema = Annotated[
    str | None, typer.Option(metavar="FILE", help="Answer with JSON of the schema in this file; - is stdin.")
]
TopLogprobs = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=20,
        metavar="N",
        help="With -o json or jsonl: tell how likely each token was, and the N likeliest in its place.",
    ),
]
Seed = Annotated[
    int | None,
    typer.Option(min=0, max=2**32 - 1, metavar="N", help="Repeat the same choices.", show_default="drawn anew"),
]
Stop = Annotated[list[str] | None, typer.Option(metavar="TEXT", help="Stop before this text; repeatable.")]
Think = Annotated[
    bool | None,
    typer.Option(
        "--think/--no-think",
        help="Whether the model thinks before it answers, if it can; thoughts go to stderr.",
        show_default="as the model does",
    ),
]
Tools = Annotated[
    str | None,
    typer.Option(metavar="FILE", help="Offer the tools in this JSON file (-: stdin); a call is printed as JSON."),
]
Timeout = Annotated[
    float | None,
    typer.Option(
        metavar="TIME",
        help="The longest that an answer may take, with all that it waits for.",
        show_default="no limit",
    ),
]
Stdin = Annotated[bool, typer.Option("--stdin/--no-stdin", help="Whether stdin may be part of the prompt.")]
Start = Annotated[
    bool, typer.Option("--start/--no-start", help="Whether to start a node for this chat when none runs.")
]
Place = Annotated[bool, typer.Option("--place/--no-place", help="Whether to place the model when it is not.")]
Stats = Annotated[bool, typer.Option("--stats", help="Say on stderr what the answer took.")]
Output = Annotated[AnswerFormat, typer.Option("--output", "-o", help="Format of the answer.")]


app = typer.Typer(rich_markup_mode=None, add_completion=False)
START_SECONDS = 30.0


@app.command()
def chat(
    ctx: typer.Context,
    prompt: Annotated[
        str | None, typer.Argument(metavar="PROMPT", help="What to ask; stdin is added when it is a pipe or a file.")
    ] = None,
    model: Model = None,
    file: File = None,
    system: System = None,
    max_tokens: MaxTokens = DEFAULT_MAX_TOKENS,
    temperature: Temperature = None,
    top_p: TopP = None,
    top_k: TopK = None,
    min_p: MinP = None,
    repetition_penalty: RepetitionPenalty = None,
    repetition_context: RepetitionContext = None,
    presence_penalty: PresencePenalty = None,
    frequency_penalty: FrequencyPenalty = None,
    logit_bias: LogitBias = None,
    json_schema: JsonSchema = None,
    top_logprobs: TopLogprobs = None,
    seed: Seed = None,
    stop: Stop = None,
    think: Think = None,
    tools: Tools = None,
    timeout: Timeout = None,
    read_stdin: Stdin = True,
    start: Start = True,
    place: Place = True,
    stats: Stats = False,
    output: Output = AnswerFormat.TEXT,
    endpoint: EndpointOption = None,
) -> None:
    """Talk to a model.

    With a PROMPT, a --file or text on stdin it answers once. On a terminal without any it is a session: Ctrl-C ends an
    answer, Ctrl-D ends the session, /help lists what else there is.

    A model that is not placed is placed first, if it fits. When no node runs on this machine, one is started for the
    duration of the chat.
    """
    host = Host.of(ctx)
    named = model and model_name(model)
    talk = Talk(
        model=named,
        named=named,
        may_place=place,
        sampling=sampling_in(ctx.params),
        stop=stop or [],
        timeout_seconds=timeout,
        format=_format(host, ctx, output),
        stats=stats,
        messages=[{"role": "system", "content": _clean(system)}] if system else [],
        wishes=wishes_in(ctx.params),
    )
    asked = _prompt(host, prompt, file or [], read_stdin and _is_free([tools, json_schema, *(file or [])]))
    if asked is None:
        _session(host, talk, start)
        return
    talk.messages.append({"role": "user", "content": asked})
    _once(host, talk, start)


def _format(host: Host, ctx: typer.Context, own: AnswerFormat) -> AnswerFormat:
    """That of the answers, which the other options are judged by, too."""
    chosen = ctx.params["output"] = host.format_among(own, is_given=is_given(ctx, "output"))
    return chosen


# -- what is asked ----------------------------------------------------------------------------------------------------


def _clean(text: str) -> str:
    """An argument as text: bytes of it that were no UTF-8 become a replacement mark."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def _is_free(files: Sequence[str | None]) -> bool:
    """Whether stdin is for the prompt, because none of these is it."""
    if (count := files.count("-")) > 1:
        raise UsageError("stdin can be one file only, and - was given for several", "exo chat --help")
    return not count


def _prompt(host: Host, argument: str | None, files: Sequence[str], read_stdin: bool) -> str | None:
    """The argument, the files and stdin, as far as they are there, with blank lines between; None means a session."""
    attached = texts_of(host, files)
    more = piped(host, beside_argument=argument is not None or bool(files)) if read_stdin else None
    if parts := [part.rstrip("\n") for part in (argument, *attached, more) if part is not None and part.strip()]:
        question = _clean("\n\n".join(parts))
        if len(question.encode()) > MOST_BYTES:
            raise UsageError(TOO_LONG, "head -c 10000 FILE | exo chat")
        return question
    if argument is None and host.console.is_typed:
        return None
    raise UsageError("there is no prompt: neither an argument nor text on stdin", 'exo chat "Say hello"')


# -- one answer -------------------------------------------------------------------------------------------------------


def _once(host: Host, talk: Talk, start: bool) -> None:
    talk.begin()
    for attempts_left in (2, 1, 0):
        with _connect(host, start) as client:
            try:
                prepare(host, client, talk)
                answer(host, client, talk)
                _part(host, client)
                return
            except UnavailableError as error:
                # The solo node of another chat ends with that chat; ours may have come in its last moment.
                lost = error.details.get("reason") == "lost" and not error.details.get("begun")
                if not (lost and client.hello.get("solo") and attempts_left):
                    raise


def _connect(host: Host, start: bool) -> Client:
    """The node that is there, else one of our own. Only where nobody said which node, and none is there at all."""
    try:
        return host.connect()
    except UnavailableError as error:
        if host.endpoint.source is not None or error.details.get("reason") != "absent" or not start:
            raise
    host.console.say("no node is running: starting one for this chat")
    return start_solo(host.config.output(solo=True), host.endpoint, START_SECONDS)


def _part(host: Host, client: Client) -> None:
    """After chats on a node that goes away with them: how to keep one."""
    if client.hello.get("solo"):
        host.console.say("to keep a node running between chats: exo node start --detach && exo place smollm2")


def _session(host: Host, talk: Talk, start: bool) -> None:
    if "tools" in talk.wishes:
        raise UsageError("--tools needs a prompt: a session cannot say what came of a call", "exo chat --help")
    with _connect(host, start) as client:
        prepare(host, client, talk)
        converse(host, client, talk, map(_clean, host.console.typed()))
        _part(host, client)
