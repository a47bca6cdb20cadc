"""`exo models`: find, download, convert, verify and remove models, and define presets."""

import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import typer

from exo_cli.api import (
    BadDataError,
    EndpointOption,
    ExoError,
    Format,
    HeadersOption,
    Host,
    NotFoundError,
    OutputOption,
    UsageError,
    call_model_rpc,
    find_preset,
    normalize_model_name,
)
from exo_cli.cmdutil.option_flags import parse_option_flags
from exo_cli.config import chat_options
from exo_cli.config.flag_parameters import with_option_flags
from exo_cli.config.input_files import load_json, read_text
from exo_cli.config.modelfile import Modelfile, parse_modelfile
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.placement_options import PresetOptions, options_of
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import confirm, recommendations, views
from exo_cli.ui.console import sanitize
from exo_cli.ui.display_names import shorten_model_name

_EXPORT_HINT = "exo models show NAME -o json > card.json"
_DISK_USE_LABELS = {"model": "models", "cache": "caches", "data": "other data", "stray": "stray files"}
_MIN_LISTED_BYTES = 1 << 20

PresetNameArgument = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="Preset name, with an optional :TAG.", show_default="the name in --file"),
]
BaseModelOption = Annotated[
    str | None, typer.Option("--from", metavar="MODEL", help="Base model: a name, directory, GGUF file or preset.")
]
PresetFileOption = Annotated[
    str | None,
    typer.Option("--file", "-f", metavar="FILE", help="Preset from exo models show NAME -o json; - reads stdin."),
]
ModelfileOption = Annotated[
    str | None, typer.Option(metavar="FILE", help="Preset from an Ollama Modelfile; - reads stdin.")
]
Replace = Annotated[bool, typer.Option("--replace", help="Overwrite an existing preset with this name.")]


@with_option_flags(PresetOptions, chat_options.StoredOptions, chat_options.TemplateOptions)
def add(
    ctx: typer.Context,
    name: PresetNameArgument = None,
    source: BaseModelOption = None,
    file: PresetFileOption = None,
    replace: Replace = False,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    modelfile: ModelfileOption = None,
    **flags: Any,
) -> None:
    """Create a preset (a model with its own settings) and print its name.

    exo place, exo chat and exo serve accept the preset on the node where it was added; the model may run elsewhere.
    Request parameters override the preset, which overrides the model's defaults. Options override --file or
    --modelfile, and both override a preset named by --from.

    A template, labels or a schema make it a task for exo chat and exo batch. The preset keeps the content of each file
    that an option names.

    To copy a preset to another node: exo models show NAME -o json | exo models add -f - --endpoint HOST:PORT
    """
    host = Host.of(ctx)
    if [file, modelfile, *chat_options.list_input_files(flags)].count("-") > 1:
        raise UsageError("only one option can read stdin (-)", "exo models add --help")
    if file is not None and modelfile is not None:
        raise UsageError("--file cannot be used with --modelfile", "exo models add --help")
    parsed_modelfile = None if modelfile is None else load_modelfile(modelfile, warn=host.console.info)
    params: JsonObject = {}
    if parsed_modelfile is not None:
        params = dict(parsed_modelfile.params)
    elif file is not None:
        params = _parse_preset_document(load_json(file, "--file", _EXPORT_HINT))

    # Command-line options override the values from either file. None marks an option that was not given.
    names = {"name": name, "from": normalize_model_name(source) if source else source}
    params |= {key: value for key, value in names.items() if value is not None}
    params |= _build_overrides(ctx, flags, params)

    required_options = {"name": "NAME", "from": "--from"}
    for key, option in required_options.items():
        if params.get(key) is None:
            raise UsageError(f"{option} is missing", "exo models add brief --from smollm2 --temperature 0.2")
    # If the node rejects a value from the Modelfile, `locate_errors` adds the value's line number to the error.
    with nullcontext() if parsed_modelfile is None else parsed_modelfile.locate_errors(params):
        reply = call_model_rpc(host, rpc.add_preset(**params, replace=replace))
    if parsed_modelfile is not None and (line := parsed_modelfile.lines.get("template")):
        host.console.info(f"warning: {parsed_modelfile.locate(line)}: ignoring TEMPLATE; exo uses the model's own")
    host.show_field(views.MODEL, reply, "model")


def _build_overrides(ctx: typer.Context, flags: JsonObject, params: JsonObject) -> JsonObject:
    """Return the settings that options add to a new preset's `params`.

    The config's defaults fill only what `params` and a base preset leave open.
    """
    biases = [chat_options.parse_logit_bias_option(bias, "exo models add NAME") for bias in flags["logit_bias"] or ()]
    overrides = {
        "system": chat_options.read_system_prompt(ctx),
        "stop": flags["stop"] or None,  # An empty list also counts as not given.
        "logit_bias": biases or None,
        "prompt_template": chat_options.read_template(ctx, Host.of(ctx).console.note),
        "json_schema": chat_options.build_json_schema(ctx),
    } | parse_option_flags(flags)
    sampling = chat_options.build_sampling_params(flags)
    if configured_keys := chat_options.list_configured_keys(ctx):
        base = find_preset(Host.of(ctx), params.get("from"))
        for key in configured_keys & (chat_options.list_preset_keys(params) | chat_options.list_preset_keys(base)):
            overrides.pop(key, None)
            sampling.pop(key, None)
    if sampling:
        overrides["sampling"] = {**(params.get("sampling") or {}), **sampling}
    return {key: value for key, value in overrides.items() if value is not None}


def load_modelfile(file: str, warn: Callable[[str], None]) -> Modelfile:
    """Read a Modelfile (`-` for stdin). Raises ExoError."""
    return parse_modelfile(read_text(file, ""), file, warn, normalize_model_name)


def _parse_preset_document(document: object) -> JsonObject:
    """Extract the preset parameters from `exo models show -o json` output. Raises BadDataError."""
    match document:
        case {"item": {"model": str(name), "from": str(source)} as item}:
            fields = cast("Mapping[str, Any]", item)
            keys = (*options_of(PresetOptions), "sampling", "logit_bias", "system", "stop", "messages")
            settings = {key: fields.get(key) for key in keys}
            settings |= {key: fields[key] for key in chat_options.TASK_KEYS if key in fields}
            if isinstance(settings["sampling"], dict | None):
                return {"name": name, "from": source, **settings}
        case _:
            pass
    raise BadDataError("--file: not a model preset", _EXPORT_HINT)


app = typer.Typer(rich_markup_mode=None, add_completion=False, invoke_without_command=True)

ModelArgument = Annotated[
    str, typer.Argument(metavar="MODEL", help="Short name (qwen3-4b), or Hugging Face ID (org/name[:Q4_K_M]) or URL.")
]
ModelsArgument = Annotated[
    list[str],
    typer.Argument(metavar="MODEL", help="Short names (qwen3-4b), or Hugging Face IDs (org/name[:Q4_K_M]) or URLs."),
]
SortOption = Annotated[
    Literal["name", "size", "modified"] | None,
    typer.Option(help="Sort by name, largest first or newest first.", show_default="by directory"),
]
KeywordsArgument = Annotated[
    list[str] | None, typer.Argument(metavar="WORDS", help="Keywords that must all appear in the name or purposes.")
]
SourceArgument = Annotated[str, typer.Argument(metavar="FILE", help="mlx-lm model directory or GGUF file.")]
NameArgument = Annotated[
    str | None, typer.Argument(metavar="NAME", show_default="the file name", help="Name for the imported model.")
]
BitsOption = Annotated[
    int | None, typer.Option("--bits", metavar="BITS", help="Quantize to 4 or 8 bits, instead of mixed widths.")
]
ToOption = Annotated[
    str | None,
    typer.Option("--to", metavar="NAME", help="Name for the quantized model.", show_default="MODEL-4bit or MODEL-8bit"),
]
ClusterOption = Annotated[
    bool, typer.Option("--cluster", help="List models and downloads on all nodes; requires a running node.")
]
RevisionOption = Annotated[
    str | None, typer.Option("--revision", metavar="REVISION", help="Branch, tag or commit, as in MODEL@REVISION.")
]


@app.callback()
def models(
    ctx: typer.Context,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
    sort: SortOption = None,
) -> None:
    """Find, download and manage models.

    Queries the node, or reads the local model directories if no node is running.
    """
    if ctx.invoked_subcommand is None:
        _print_models(Host.of(ctx), sort)


@app.command("list")
def list_models(
    ctx: typer.Context,
    cluster: ClusterOption = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
    sort: SortOption = None,
    prefix: Annotated[
        str | None, typer.Argument(metavar="PREFIX", help="List only names that start with this.", show_default="all")
    ] = None,
    cache: Annotated[
        bool, typer.Option("--cache", help="Also list caches, such as converted GGUF files, and stray files.")
    ] = False,
) -> None:
    """List the models on a machine, and exo's total disk use (same as exo models)."""
    host = Host.of(ctx)
    if not sort and ctx.parent:  # The option may precede the subcommand: `exo models --sort size list`.
        sort = ctx.parent.params.get("sort")
    if not cluster:
        _print_models(host, sort, prefix, cache=cache)
        return
    reply = host.call(rpc.cluster_models(), deadline_seconds=60)
    items = _select_models(reply["items"], sort, prefix)
    reply["items"] = _hide_conversions(host, items, cache=cache)
    host.show_list(views.NODE_MODEL, reply, "no models")
    for unresponsive_node in reply.get("silent") or ():
        host.console.info(f"no response from {unresponsive_node}")


def _select_models[CopyT: rpc.ModelCopy](items: Sequence[CopyT], order: str | None, prefix: str | None) -> list[CopyT]:
    """Return the models whose full or short name starts with `prefix`, ignoring case, sorted by `order`."""

    def has_prefix(model: str) -> bool:
        names = model, model.rpartition("/")[2], shorten_model_name(model)
        return any(name.lower().startswith((prefix or "").lower()) for name in names)

    items = [item for item in items if not prefix or has_prefix(item["model"])]
    if order == "name":
        items.sort(key=lambda item: shorten_model_name(item["model"]).lower())
    elif order == "size":
        items.sort(key=lambda item: cast("rpc.ModelCopy", item).get("on_disk_bytes") or 0, reverse=True)
    elif order == "modified":
        items.sort(key=lambda item: str(item.get("modified_at") or ""), reverse=True)
    return items


def _hide_conversions[CopyT: rpc.ModelCopy](host: Host, items: list[CopyT], *, cache: bool) -> list[CopyT]:
    """Drop cached GGUF conversions from a list, unless --cache is set or the output is JSON, which marks them."""
    return items if cache or host.json_output else [item for item in items if item.get("source") != "cache"]


def _print_models(host: Host, order: str | None, prefix: str | None = None, *, cache: bool = False) -> None:
    """List the stored models with their warnings. A whole table ends with the disk use."""
    shows_total = host.prints_default_table and host.headers and not prefix
    reply = call_model_rpc(host, rpc.models(disk_use=True) if shows_total else rpc.models())
    reply["items"] = _hide_conversions(host, _select_models(reply["items"], order, prefix), cache=cache)
    host.show_list(views.MODEL, reply, "no models")
    for item in reply["items"]:
        _print_warning(host, item)
    if parts := reply.get("disk_use"):
        _print_disk_use(host, parts, lists_paths=cache)


def _print_disk_use(host: Host, parts: Sequence[rpc.DiskUse], *, lists_paths: bool) -> None:
    sizes = Counter[str]()
    for part in parts:
        sizes[part["kind"]] += part["on_disk_bytes"]
    if sizes.total() < _MIN_LISTED_BYTES:
        return
    shares = [f"{label} {format_bytes(sizes[kind])}" for kind, label in _DISK_USE_LABELS.items() if sizes[kind]]
    host.console.note(f"exo's own files take {format_bytes(sizes.total())}: {', '.join(shares)}")
    unlisted = [part for part in parts if part["kind"] != "model" and part["on_disk_bytes"] >= _MIN_LISTED_BYTES]
    if lists_paths:
        for part in sorted(unlisted, key=lambda part: part["on_disk_bytes"], reverse=True):
            host.console.info(f"{format_bytes(part['on_disk_bytes']):>11}  {part['kind']:5}  {part['path']}")
    elif any(part["kind"] == "stray" for part in unlisted):
        host.console.hint(Hint("exo ls --cache", "shows where they are"))


def _print_warning(host: Host, item: rpc.Model) -> None:
    if item.get("warning"):
        host.console.info(views.format_model_warning(item))


@app.command()
def show(
    ctx: typer.Context, model: ModelArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Show a model's size, quantization, context length and status."""
    host = Host.of(ctx)
    host.show_item(views.MODEL, find_model(host, model, details=True))


@app.command()
def path(ctx: typer.Context, model: ModelArgument, endpoint: EndpointOption = None) -> None:
    """Print the path of a fully downloaded model."""
    host = Host.of(ctx)
    item = find_model(host, model)["item"]
    if item.get("state") == "absent":
        raise NotFoundError(f"{item.get('from')} is not downloaded", f"exo models pull {quote(item.get('model'))}")
    if missing := item.get("missing"):
        missing_files = ", ".join(missing[:3])
        raise NotFoundError(
            f"{item.get('path')} is missing {missing_files}", f"exo models pull {quote(item.get('model'))}"
        )
    host.console.data(sanitize(str(item.get("path"))))


def find_model(host: Host, model: str, *, details: bool = False) -> rpc.ItemResult[rpc.Model]:
    """Return the stored copy of a model that would be loaded, preferring complete ones. Raises NotFoundError."""
    name = normalize_model_name(model)
    reply = call_model_rpc(host, rpc.models(model=name, details=True) if details else rpc.models(model=name))
    if not reply["items"]:
        info: rpc.ModelInfo = {}
        with suppress(ExoError):  # No node is running, or the model is not placed either.
            info = host.call(rpc.model_info(model=name, brief=True))["item"]
        if (kind := info.get("format")) in {"adopted", "hosted"}:
            raise NotFoundError(f"{name!a} runs on its {kind} server, which has its files", "exo ps -o wide")
        raise NotFoundError(f"{name!a} is not downloaded", f"exo models pull {quote(name)}", "exo models")
    return {"revision": reply.get("revision"), "item": reply["items"][0]}


@app.command()
def pull(
    ctx: typer.Context,
    model: ModelsArgument,
    revision: RevisionOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Download models without placing them, and print their paths.

    Interrupted downloads resume, and complete files are skipped.
    """
    host = Host.of(ctx)
    if revision is not None and len(model) > 1:
        raise UsageError("--revision applies to one model", "exo models pull MODEL@REVISION MODEL@REVISION")
    _for_each_model(ctx, model, lambda name: _pull_model(host, name, revision), field="path")


def _for_each_model(
    ctx: typer.Context, names: Sequence[str], action: Callable[[str], rpc.ItemResult[rpc.Model]], field: str = ""
) -> None:
    """Run `action` on each model and print its result, or only the result's `field` if one is named.

    With several models, failures are raised together at the end, and JSON results are printed as one list.
    """
    host = Host.of(ctx)
    errors = list[ExoError]()
    json_list: rpc.ListResult[rpc.Model] = {"revision": None, "items": []}
    prints_json_list = len(names) > 1 and host.format is Format.JSON
    unique_names = dict.fromkeys(map(normalize_model_name, names))
    for name in unique_names:
        try:
            reply = action(name)
        except ExoError as error:
            if similar_names := cast("list[str]", error.details.get("suggestions")):  # Offer this command for each.
                error.hints = tuple(f"exo models {ctx.info_name} {quote(similar)}" for similar in similar_names)
            if len(names) == 1:
                raise
            errors.append(error)
            continue
        if prints_json_list:
            json_list["revision"] = reply.get("revision")
            json_list["items"].append(reply["item"])
        elif field:
            host.show_field(views.MODEL, reply, field)
        else:
            host.show_item(views.MODEL, reply)
    if prints_json_list:
        host.show_list(views.MODEL, json_list)
    if errors:
        host.fail_all(errors)


def _pull_model(host: Host, name: str, revision: str | None) -> rpc.ItemResult[rpc.Model]:
    """Download a model at `revision`, if given. Raises UsageError if the name already has an @REVISION."""
    if revision is not None:
        if "@" in name:
            raise UsageError(f"{name!a} already specifies a revision", f"exo models pull {quote(name)}")
        name = f"{name}@{revision}"
    host.interrupt_message = f"interrupted; resume the download with: exo models pull {name}"
    reply = call_model_rpc(host, rpc.pull_model(model=name))
    if note := reply["item"].get("format_note"):
        host.console.info(note)
    return reply


@app.command()
def search(
    ctx: typer.Context,
    words: KeywordsArgument = None,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Search the catalog and the MLX and GGUF models on Hugging Face.

    Without keywords, lists the whole catalog. Pass any result to exo place or exo models pull.
    """
    host = Host.of(ctx)
    query = " ".join(words or ())
    # On a terminal, show the catalog's matches without waiting for Hugging Face.
    shows_catalog_first = query and host.console.on_terminal and host.format is Format.TABLE
    previewed = []
    if shows_catalog_first:
        previewed = call_model_rpc(host, rpc.search_models(words=query, catalog_only=True))["items"]
    if previewed:
        host.show_list(views.MODEL_SEARCH_RESULT, {"items": previewed})
        host.console.data("")

    reply = call_model_rpc(host, rpc.search_models(words=query))
    shown_ids = {item["model"] for item in previewed}
    reply["items"] = [item for item in reply["items"] if item["model"] not in shown_ids]
    incomplete_note = reply.get("note")  # Why results may be missing, if so.
    if not previewed:
        host.show_list(views.MODEL_SEARCH_RESULT, reply, "no models found")
    elif reply["items"] or not incomplete_note:  # An incomplete search must not claim that there are no more.
        host.show_list(views.MODEL_SEARCH_RESULT, reply, "no more on Hugging Face")
    if incomplete_note:
        host.console.info(str(incomplete_note))


@app.command()
def fit(
    ctx: typer.Context,
    words: KeywordsArgument = None,
    list_all: Annotated[bool, typer.Option("--all", help="List every model that fits or matches.")] = False,
    recommended: Annotated[
        bool, typer.Option("--recommended", help="List the recommendations with --output too.")
    ] = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Recommend models for your machines, or list all that fit.

    Recommends a model for chat, coding agents, vision and embeddings, and says what one more machine would add. With
    --all, --output or --fields, lists the catalog models that fit now, largest first. With keywords, such as qwen3 or
    vision, lists the matching models, and why any do not fit. A terminal gets one screen of them, after the
    recommendation for a purpose.

    Without a running node, checks this machine only. Memory is estimated as in exo place. Speeds are rough estimates
    for one request, from a node's measured speed or else its memory bandwidth.
    """
    host = Host.of(ctx)
    is_terminal_table = host.console.on_terminal and host.format is Format.TABLE and not host.fields
    if recommended:
        if list_all or words:
            raise UsageError("--recommended cannot be combined with --all or keywords", "exo models fit --recommended")
        _print_recommendations(host, as_prose=is_terminal_table, skip_if_empty=False)
        return
    if list_all or words:
        _print_fits(host, words or (), only_best_matches=is_terminal_table and not list_all)
        return

    has_default_output = host.output in {None, Format.TABLE} and not host.fields
    if has_default_output and _print_recommendations(host, as_prose=is_terminal_table, skip_if_empty=True):
        return
    _print_fits(host, words=(), only_best_matches=False)


def _print_fits(host: Host, words: Sequence[str], *, only_best_matches: bool) -> None:
    """List the catalog models that match `words`, or else all that fit."""
    reply = call_model_rpc(host, rpc.fit_models(words=" ".join(words), measure_speeds=True))
    if words and not reply["items"]:
        _report_no_match(host, words)
        if host.console.on_terminal and host.format is Format.TABLE:  # Other outputs still get their empty list.
            return
    if only_best_matches:
        _print_best_matches(host, words, reply["items"])
    else:
        host.show_list(views.MODEL_FIT, reply, "no models fit")
    for note in reply.get("note", "").splitlines():
        if not only_best_matches or note.startswith("warning:"):
            host.console.note(note)


def _report_no_match(host: Host, words: Sequence[str]) -> None:
    host.console.info(f"no model in the catalog matches {' '.join(words)!a}")
    host.console.hint(Hint(" ".join(map(quote, ["exo", "models", "search", *words])), "looks on Hugging Face"))
    if len(words) == 1:
        host.console.hint(Hint(f"exo place {quote(words[0])} --dry-run", "checks a model outside the catalog"))


def _print_best_matches(host: Host, words: Sequence[str], items: list[rpc.ModelFit]) -> None:
    """Print one screen of the best matches, after the recommended model if `words` name a purpose such as vision."""
    if purpose := recommendations.find_purpose(words):
        choices = call_model_rpc(host, rpc.recommend_models(purpose=purpose, measure_speeds=True))["items"]
        if choices:
            for line in (*recommendations.format_recommendation(choices[0]), ""):
                host.console.prose(line)
    shown = recommendations.select_best_fits(items)
    host.show_list(views.MODEL_FIT, {"items": shown})
    if len(shown) < len(items):
        command = " ".join(map(quote, ["exo", "models", "fit", *words, "--all"]))
        host.console.prose(sanitize(f"To list the other {len(items) - len(shown)}: {command}"))


def _print_recommendations(host: Host, *, as_prose: bool, skip_if_empty: bool) -> bool:
    """Print the recommended models, as prose or as a list. Return whether they were printed.

    If there are none and `skip_if_empty` is set, print nothing.
    """
    reply = call_model_rpc(host, rpc.recommend_models(measure_speeds=True))
    if not reply["items"] and skip_if_empty:
        return False

    notes = reply.get("note", "").splitlines()
    if as_prose:
        _print_recommendation_summary(host, reply["items"], notes)
    else:
        host.show_list(recommendations.RECOMMENDATION, reply, "no recommended model fits")
        for note in notes:
            host.console.info(note)
    return True


def _print_recommendation_summary(host: Host, items: list[rpc.Recommendation], notes: list[str]) -> None:
    for line in recommendations.format_recommendations(items):
        host.console.prose(line)
    for note in notes:
        sentence = f"{note[:1].upper()}{note[1:]}."
        host.console.prose(sanitize(sentence))
    host.console.prose("Speeds are rough estimates. To list every model that fits: exo models fit --all")


@app.command("import")
def import_model(
    ctx: typer.Context,
    source: SourceArgument,
    name: NameArgument = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Import a model directory or GGUF file and print its new path.

    Files are cloned where the filesystem allows it and copied otherwise, so later changes to the originals do not
    affect the import. GGUF files are not converted. The model can then be placed by name on any machine that has it.
    """
    host = Host.of(ctx)
    path = source and os.path.abspath(Path(source).expanduser())  # noqa: PTH100 - do not resolve symlinks
    name = name and normalize_hub_name(name.removeprefix("model/"))
    host.show_field(views.MODEL, call_model_rpc(host, rpc.import_model(path=path, model=name)), "path")


@app.command()
def convert(
    ctx: typer.Context,
    model: Annotated[str, typer.Argument(metavar="MODEL", help="Model name, ./directory or ./file.gguf.")],
    bits: BitsOption = None,
    to: ToOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Quantize a 16-bit model and print its path.

    By default, each matrix gets 4 to 8 bits, for about the size of a Q4_K_M file. Downloads the model first if needed.
    Takes a few minutes and as much memory as the model's largest file.
    """
    host = Host.of(ctx)
    name = normalize_model_name(model)
    host.interrupt_message = f"interrupted; {name} was not converted"
    to = to and normalize_hub_name(to.removeprefix("model/"))
    reply = call_model_rpc(host, rpc.convert_model(model=name, bits=bits, name=to))
    host.show_field(views.MODEL, reply, "path")
    _print_warning(host, reply["item"])


@app.command()
def verify(
    ctx: typer.Context, model: ModelArgument, output: OutputOption = None, endpoint: EndpointOption = None
) -> None:
    """Verify the checksums of a model's files."""
    host = Host.of(ctx)
    reply = call_model_rpc(host, rpc.verify_model(model=normalize_model_name(model)))
    host.show_item(views.MODEL, reply)
    item = reply["item"]
    if corrupt_files := item.get("damaged"):
        # The name may be a preset's, or also that of an intact copy. By path, only this copy can be deleted.
        path = item.get("path")
        raise BadDataError(f"{corrupt_files[0]} in {path} is corrupt", f"exo models rm {quote(path)}")
    if missing_files := item.get("missing"):
        if not item.get("layers"):
            raise BadDataError(
                f"{item.get('path')} is missing {missing_files[0]}", f"exo models pull {quote(item.get('model'))}"
            )
        # Not an error: only one shard's layers were requested.
        host.console.info(f"only some layers are downloaded; get the rest with: exo models pull {item.get('model')}")
    if unverified_files := item.get("unknown"):
        host.console.info(f"{format_count(len(unverified_files), 'file')} not verified: no known checksum")


@app.command()
def rm(
    ctx: typer.Context,
    model: ModelsArgument,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
    force: Annotated[bool, typer.Option("--force", help="Also delete files that a preset or adapter needs.")] = False,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Delete changed or unrecorded files without asking.")
    ] = False,
) -> None:
    """Delete the files of models, including partial downloads.

    Only files that exo wrote are deleted. If a model's files have changed since, or have no record, exo lists them and
    asks. Files that a preset or adapter needs are kept. For a preset, only the preset is deleted.
    """
    host = Host.of(ctx)
    names = sort_dependents_first(host, model)
    _for_each_model(ctx, names, lambda name: _remove_model(host, name, force=force, yes=yes))


def sort_dependents_first(host: Host, names: list[str]) -> list[str]:
    """Order names for deletion, so that a preset or adapter that is also deleted does not keep its model's files."""
    from exo_cli.engine.core.models.adapter_config import ADAPTER_CONFIG

    if len(names) == 1:
        return names
    items = call_model_rpc(host, rpc.models())["items"]
    presets = {item["model"] for item in items if item.get("source") == "preset"}
    adapters = {item["model"] for item in items if (path := item.get("path")) and Path(path, ADAPTER_CONFIG).exists()}

    def rank(name: str) -> tuple[bool, bool]:
        name = normalize_model_name(name).removesuffix(":latest")
        return name not in presets, name not in adapters

    return sorted(names, key=rank)


def _remove_model(
    host: Host, model: str, *, force: bool, yes: bool = False, confirmed: Sequence[str] = ()
) -> rpc.ItemResult[rpc.Model]:
    """Delete a model or preset. The node rejects an abbreviation and unrecorded files; on a terminal, ask and retry."""
    try:
        reply = call_model_rpc(host, rpc.remove_model(model=model, force=force, confirmed=list(confirmed)))
    except UsageError as error:
        files = cast("list[str]", error.details.get("unconfirmed"))
        if not (files and (yes or host.console.can_ask)):
            raise
        host.console.info("exo has no record of writing these files, or they have changed since:")
        for file in files:
            host.console.info(f"  {file}")
        if not yes:
            confirm.require_confirmation(host.console, "Delete them?", subject="to delete them", hint=error.hints[0])
        return _remove_model(host, model, force=force, confirmed=files)
    except NotFoundError as error:
        name = error.details.get("full_name")
        if not (name and host.console.can_ask):
            raise
        confirm.require_confirmation(host.console, f"Delete {name}?", subject=f"to delete {name}", hint=error.hints[0])
        return _remove_model(host, str(name), force=force, yes=yes)
    if dependents := reply["item"].get("needed_by"):
        hint = Hint(f"exo models rm --force {quote(model)}", "deletes them anyway")
        host.console.warning(f"kept the files of {model}: they are needed by {', '.join(dependents)}", hint)
    if base_model := reply["item"].get("kept"):  # Only a preset was deleted.
        host.console.info(f"kept the files of {base_model}")
    return reply


app.command()(add)
