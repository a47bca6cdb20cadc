"""`exo models`: the model files on a machine: which there are, where they lie, whether they are intact; fetching more.

A running node is asked. Without one the same questions are answered from this machine's folders.

`exo models add`: a name of one's own for a model, with settings of its own, from options or a document.

Who answers questions about models: the node, else this machine's folders.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from exo_cli.api import (
    BadDataError,
    EndpointOption,
    HeadersOption,
    Host,
    NotFoundError,
    OutputOption,
    UnavailableError,
    UsageError,
    model_name,
)
from exo_cli.engine.client.endpoint import Message
from exo_cli.engine.core.lib.units import bias_of
from exo_cli.engine.rpc import TELLING
from exo_cli.input_files import document_in
from exo_cli.ui import views
from exo_cli.ui.console import visible


def ask(host: Host, method: str, **params: Any) -> Message:
    """What the node answers; where none runs and none was named, what one would say of this machine's folders."""
    try:
        client = host.connect()
    except UnavailableError as error:
        if host.chosen is not None or error.details.get("reason") != "absent":
            raise
        # Takes a second to import, which whoever has a node need not wait for.
        from exo_cli.engine.rpc.handlers import models as handlers_models

        try:
            return handlers_models.ask(method, params, host.hear)
        finally:
            host.console.end_progress()
    with client:
        if method in TELLING:
            return host.follow(client.stream(method, **params))
        return client.call(method, deadline_seconds=60, **params)


_WRITE_ONE = "exo models show NAME -o json > card.json"
_SAMPLING = (
    "temperature", "top_p", "top_k", "min_p", "repetition_penalty", "repetition_context", "presence_penalty",
    "frequency_penalty",
)  # fmt: skip

NewName = Annotated[
    str | None, typer.Argument(metavar="NAME", help="What you call it.", show_default="that in the file of -f")
]
Source = Annotated[
    str | None,
    typer.Option("--from", metavar="MODEL", help="The model: a name, a folder, a GGUF file, or a name of your own."),
]
Context = Annotated[
    int | None, typer.Option(min=1, metavar="TOKENS", help="Room for a conversation, in tokens, at least.")
]
System = Annotated[str | None, typer.Option(metavar="TEXT", help="Instructions before each conversation.")]
Temperature = Annotated[float | None, typer.Option(min=0, max=10, metavar="T", help="How freely to choose.")]
TopP = Annotated[
    float | None, typer.Option(min=0.001, max=1, metavar="P", help="Choose from the likeliest that add up to this.")
]
TopK = Annotated[int | None, typer.Option(min=0, metavar="N", help="Choose from this many of the likeliest.")]
MinP = Annotated[
    float | None,
    typer.Option(min=0, max=1, metavar="P", help="Leave out what is rarer, relative to the likeliest."),
]
RepetitionPenalty = Annotated[
    float | None,
    typer.Option(min=0.01, max=10, metavar="P", help="Above 1: choose less of what stood before, in the prompt too."),
]
RepetitionContext = Annotated[int | None, typer.Option(min=1, metavar="N", help="How many tokens back that looks.")]
PresencePenalty = Annotated[
    float | None, typer.Option(min=-2, max=2, metavar="P", help="Choose less of what the answer has said.")
]
FrequencyPenalty = Annotated[
    float | None, typer.Option(min=-2, max=2, metavar="P", help="The same, for each time that it was said.")
]
LogitBias = Annotated[
    list[str] | None,
    typer.Option(metavar="TOKEN=B", help="Add B (-100 to 100) to the odds of a token; repeatable."),
]
Document = Annotated[
    str | None,
    typer.Option("--file", "-f", metavar="FILE", help="Take what exo models show NAME -o json wrote; - is stdin."),
]
Replace = Annotated[bool, typer.Option("--replace", help="In place of the one that has this name.")]


def add(
    ctx: typer.Context,
    name: NewName = None,
    source: Source = None,
    context: Context = None,
    system: System = None,
    temperature: Temperature = None,
    top_p: TopP = None,
    top_k: TopK = None,
    min_p: MinP = None,
    repetition_penalty: RepetitionPenalty = None,
    repetition_context: RepetitionContext = None,
    presence_penalty: PresencePenalty = None,
    frequency_penalty: FrequencyPenalty = None,
    logit_bias: LogitBias = None,
    file: Document = None,
    replace: Replace = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Give a model a name of your own, with settings of its own, and print that name.

    exo place, exo chat and exo serve take it where it was added; the model itself may run on other machines. What a
    chat asks for counts before these settings, and they count before what the model's makers advise. Options count
    before a file, and both before what --from has, if that is a name of your own.

    For another node: exo models show NAME -o json | exo models add -f - --endpoint HOST:PORT
    """
    host = Host.of(ctx)
    asked = {} if file is None else _in_document(document_in(file, "--file", _WRITE_ONE))
    given = {"name": name, "from": source and model_name(source), "context_tokens": context, "system": system}
    asked |= {key: value for key, value in given.items() if value is not None}
    if logit_bias:
        asked["logit_bias"] = [_bias(each) for each in logit_bias]
    if sampling := {key: ctx.params[key] for key in _SAMPLING if ctx.params[key] is not None}:
        asked["sampling"] = {**(asked.get("sampling") or {}), **sampling}
    for key, option in (("name", "NAME"), ("from", "--from")):
        if asked.get(key) is None:
            raise UsageError(f"{option} is missing", "exo models add brief --from smollm2 --temperature 0.2")
    host.show_word(views.MODEL, ask(host, "add_preset", **asked, replace=replace), "model")


def _bias(given: str) -> tuple[int, float]:
    if (found := bias_of(given)) is None:
        raise UsageError(f"--logit-bias: {given!a} is no TOKEN=B", "exo models add NAME --logit-bias 198=-100")
    return found


def _in_document(document: object) -> Message:
    """The settings in what `show` wrote."""
    match document:
        case {"item": {"model": str(name), "from": str(source)} as item}:
            fields = cast("Mapping[str, Any]", item)
            settings = {key: fields.get(key) for key in ("context_tokens", "sampling", "logit_bias", "system")}
            if isinstance(settings["sampling"], dict | None):
                return {"name": name, "from": source, **settings}
        case _:
            pass
    raise BadDataError("--file: it holds no name that somebody gave to a model", _WRITE_ONE)


app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

ModelArgument = Annotated[
    str, typer.Argument(metavar="MODEL", help="A short name (qwen3-4b), or a Hugging Face id (org/name).")
]
WordsArgument = Annotated[list[str] | None, typer.Argument(metavar="WORDS", help="All have to be in its name.")]
SourceArgument = Annotated[
    str, typer.Argument(metavar="FILE", help="A folder in the layout of mlx-lm, or a GGUF file.")
]
NameArgument = Annotated[
    str | None, typer.Argument(metavar="NAME", show_default="that of the file", help="Its new name.")
]
BitsOption = Annotated[int, typer.Option("--bits", metavar="BITS", help="4 or 8.")]
ToOption = Annotated[
    str | None,
    typer.Option(
        "--to", metavar="NAME", help="The name of the new one.", show_default="the old one with -4bit after it"
    ),
]
ClusterOption = Annotated[
    bool, typer.Option("--cluster", help="Those of all nodes, and the downloads there; needs a running node.")
]
RevisionOption = Annotated[
    str | None,
    typer.Option("--revision", metavar="REVISION", help="A branch, a tag or a commit, as in MODEL@REVISION."),
]


@app.callback()
def models(
    ctx: typer.Context, output: OutputOption = None, headers: HeadersOption = True, endpoint: EndpointOption = None
) -> None:
    """Look at the model files on a machine, and fetch more.

    Asks the node; without one, this machine's folders are looked at.
    """
    if ctx.invoked_subcommand is None:
        _list(Host.of(ctx))


@app.command("list")
def list_models(
    ctx: typer.Context,
    cluster: ClusterOption = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List them; the same as exo models alone."""
    host = Host.of(ctx)
    if not cluster:
        _list(host)
        return
    with host.connect() as client:
        reply = client.call("cluster_models", deadline_seconds=60)
    host.show_list(views.ON_NODE, reply, "no models")
    for name in reply.get("silent") or ():
        host.console.say(f"{name} has not said what it has")


def _list(host: Host) -> None:
    reply = ask(host, "models")
    host.show_list(views.MODEL, reply, "no models")
    for item in reply["items"]:
        _warn(host, item)


def _warn(host: Host, item: Message) -> None:
    if warning := item.get("warning"):
        host.console.say(f"warning: {item.get('model')} {warning}")


@app.command()
def show(
    ctx: typer.Context, model: ModelArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Show one: how much of it is here, what is missing, and which instances run it."""
    host = Host.of(ctx)
    host.show_item(views.MODEL, _found(host, model))


@app.command()
def path(ctx: typer.Context, model: ModelArgument, endpoint: EndpointOption = None) -> None:
    """Print where a whole model lies."""
    host = Host.of(ctx)
    item = _found(host, model)["item"]
    if item.get("status") == "absent":
        raise NotFoundError(f"{item.get('from')} is not on the machine", f"exo models pull {item.get('model')}")
    if item.get("missing"):
        lacking = ", ".join(map(str, item["missing"][:3]))
        raise NotFoundError(f"{item.get('path')} lacks {lacking}", f"exo models pull {item.get('model')}")
    host.console.data(visible(str(item.get("path"))))


def _found(host: Host, model: str) -> Message:
    """The copy that would be run: whole ones come first."""
    reply = ask(host, "models", model=model_name(model))
    if not reply["items"]:
        name = model_name(model)
        raise NotFoundError(f"{name!a} is not on the machine", f"exo models pull {name}", "exo models")
    return {"revision": reply.get("revision"), "item": reply["items"][0]}


@app.command()
def pull(
    ctx: typer.Context,
    model: ModelArgument,
    revision: RevisionOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Fetch a model without placing it, and print where it lies.

    After an interrupt the next one goes on where that was. What is whole already is not asked for again.
    """
    host, name = Host.of(ctx), model_name(model)
    if revision is not None:
        if "@" in name:
            raise UsageError(f"{name!a} has a revision already", f"exo models pull {name}")
        name = f"{name}@{revision}"
    host.interrupted = f"interrupted; what has come is kept, and gone on with by: exo models pull {name}"
    host.show_word(views.MODEL, ask(host, "pull_model", model=name), "path")


@app.command()
def search(
    ctx: typer.Context,
    words: WordsArgument = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Search for models: in the built-in catalogue, and on the hub among those in the format of mlx.

    Without words the whole catalogue is listed. Each name can be given to exo place and exo models pull.
    """
    host = Host.of(ctx)
    reply = ask(host, "search_models", words=" ".join(words or ()))
    host.show_list(views.FOUND, reply, "no models found")
    if reply.get("note"):
        host.console.say(str(reply["note"]))


@app.command()
def fit(
    ctx: typer.Context,
    words: WordsArgument = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List what the cluster can run now, the largest first; without a node, what this machine can.

    Models are those of the built-in catalogue, and memory is counted as exo place does. With words also what does not
    fit is listed, and why. TOKENS/S is a guess: how fast the nodes read their memory, divided by the weights that a
    token needs.
    """
    host = Host.of(ctx)
    host.show_list(views.MODEL_FIT, ask(host, "fit_models", words=" ".join(words or ())), "no models fit")


@app.command("import")
def import_model(
    ctx: typer.Context,
    source: SourceArgument,
    name: NameArgument = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Take a model folder or a GGUF file into exo's own folder, and print where it lies then.

    The files are linked where the disk can, else copied, and stay where they are; a GGUF file is kept unchanged.
    The model can be placed by its name on each machine that has it.
    """
    host = Host.of(ctx)
    asked = {"path": source and os.path.abspath(Path(source).expanduser())}  # noqa: PTH100 - links stay as they were typed
    named = {} if name is None else {"model": model_name(name)}
    host.show_word(views.MODEL, ask(host, "import_model", **asked, **named), "path")


@app.command()
def convert(
    ctx: typer.Context,
    model: Annotated[str, typer.Argument(metavar="MODEL", help="A model name, a ./folder or a ./file.gguf.")],
    bits: BitsOption = 4,
    to: ToOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Pack a model of 16 bits a weight into 4 or 8, and print where the new one lies.

    It is fetched first if it is not here. It takes the memory of the largest file of the model, and some minutes.
    """
    host, name = Host.of(ctx), model_name(model)
    host.interrupted = f"interrupted; nothing was made of {name}"
    named = {} if to is None else {"name": model_name(to)}
    reply = ask(host, "convert_model", model=name, bits=bits, **named)
    host.show_word(views.MODEL, reply, "path")
    _warn(host, reply["item"])


@app.command()
def verify(
    ctx: typer.Context, model: ModelArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Read all files of a model and compare them with their hashes."""
    host = Host.of(ctx)
    reply = ask(host, "verify_model", model=model_name(model))
    host.show_item(views.MODEL, reply)
    item = reply["item"]
    if damaged := item.get("damaged"):
        raise BadDataError(f"{damaged[0]} in {item.get('path')} is damaged", f"exo models rm {item.get('model')}")
    if missing := item.get("missing"):
        if not item.get("layers"):
            raise BadDataError(f"{item.get('path')} lacks {missing[0]}", f"exo models pull {item.get('model')}")
        # What a shard needs is here, as it was wanted.
        host.console.say(f"only some of its layers are here; all others come with: exo models pull {item.get('model')}")
    if unknown := item.get("unknown"):
        host.console.say(f"no hash is known of {len(unknown)} files, so nothing proves those")


@app.command()
def rm(ctx: typer.Context, model: ModelArgument, output: OutputOption = None, endpoint: EndpointOption = None) -> None:
    """Delete a model's files, or the part that has come; those of other programs stay.

    Of a name that exo models add gave, only the name goes.
    """
    host = Host.of(ctx)
    reply = ask(host, "remove_model", model=model_name(model))
    host.show_item(views.MODEL, reply)
    if kept := reply["item"].get("kept"):
        host.console.say(f"the files of {kept} stay")


app.command()(add)
