"""`exo batch`: run a file of requests on all replicas of a model, as a filter or with a file as the journal."""

from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from exo_cli.api import (
    DEFAULT_EMBEDDING_MODEL,
    ConflictError,
    EndpointOption,
    FileLister,
    Hint,
    Host,
    JsonObject,
    UnavailableError,
    UsageError,
    catalog_name,
    chat_options,
    find_preset,
    normalize_model_name,
    quote,
)
from exo_serve.batch.rows import HELP_HINT, MODELS_HINT, InputFormat, RowReader

if TYPE_CHECKING:
    from exo_serve.batch.requests import RequestBuilder

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_EMBEDDING_OPTIONS = ("dimensions", "prompt_name", "truncate")


@app.command()
@chat_options.with_option_flags(chat_options.RequestOptions, chat_options.TemplateOptions)
def batch(
    ctx: typer.Context,
    files: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="FILE", help="A table, JSONL, lines, or a folder of texts or pictures.", show_default="stdin"
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Output file: .csv, .tsv, .xlsx, or else JSONL.", show_default="JSONL on stdout"
        ),
    ] = None,
    preview: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Only try the first N rows, and estimate the time."),
    ] = None,
    delimiter: Annotated[
        str | None,
        typer.Option(metavar="CHAR", help="Delimiter of a .csv output: ',', ';' or '|'.", show_default="comma"),
    ] = None,
    header: Annotated[
        bool, typer.Option("--header/--no-header", help="Whether a table names its columns; if not, use {1}, {2}, ...")
    ] = True,
    quotes: Annotated[
        bool | None,
        typer.Option(
            "--quotes/--no-quotes", help="Whether quotes enclose cells.", show_default="yes; detected for TSV"
        ),
    ] = None,
    sheet: Annotated[
        str | None, typer.Option(metavar="NAME", help="Sheet to read.", show_default="the first with the columns")
    ] = None,
    encoding: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Encoding of input that is not UTF-8 and has no byte order mark, such as cp1252 or gbk.",
        ),
    ] = None,
    input_format: Annotated[
        InputFormat | None, typer.Option(help="Format of the input.", show_default="by its name and first line")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            metavar="MODEL",
            help="Model for all rows; loaded first if needed.",
            show_default="each request's, else the loaded one, else with --embed all-MiniLM-L6-v2",
        ),
    ] = None,
    spread: Annotated[
        bool, typer.Option("--spread", help="Add a replica on every node where one fits, until the job ends.")
    ] = False,
    embed: Annotated[bool, typer.Option("--embed", help="Embed each prompt instead of answering it.")] = False,
    dimensions: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="Keep the first N values of each vector.", show_default="all")
    ] = None,
    prompt_name: Annotated[
        str | None, typer.Option(metavar="NAME", help="Prepend one of the model's prompts, such as query.")
    ] = None,
    truncate: Annotated[
        bool, typer.Option("--truncate", help="Truncate texts that exceed the context instead of failing their rows.")
    ] = False,
    start: Annotated[
        bool, typer.Option("--start/--no-start", help="Start a node on demand if none is running.")
    ] = True,
    place: Annotated[bool, typer.Option("--place/--no-place", help="Place the model if needed.")] = True,
    endpoint: EndpointOption = None,
    skip_bad: Annotated[
        bool, typer.Option("--skip-bad", help="Give a malformed row an error and run the others, instead of none.")
    ] = False,
    **chat_flags: Any,
) -> None:
    """Answer a prompt for each row of a table or file.

    Each row gets one result or one error, in input order. The job yields to interactive requests. For OpenAI requests,
    the options are defaults.

    With --out, the whole input is checked first. Each result is saved as it arrives, so running the same command again
    does only the rows that are missing, failed or changed. Without it, rows run as they are read, and are printed as
    they finish. Such a job cannot resume.

    The default template is that of a preset named by --model, else {prompt} for a column or key, {line} or {text}.

    In a folder, exo skips what is hidden, ignored by Git, possibly secret, empty or binary, and says so. Among
    several names, it skips what is ignored or possibly secret. A file that is named alone is always sent.

    Exit with code 12 if the input has a malformed row, and with code 7 if the job is finished but some rows failed.
    """
    host = Host.of(ctx)
    if not files and host.console.stdin_is_tty:
        raise UsageError("no input: name a file, or pipe rows to stdin", HELP_HINT)
    files = files or ["-"]
    if str(out) == "-":
        out = None
    if [*files, *chat_options.list_input_files(chat_flags)].count("-") > 1:
        raise UsageError("only one argument or option can read stdin (-)", HELP_HINT)
    if out or not preview:
        _check_output(ctx, out, delimiter)
    _check_embedding_options(ctx, chat_flags, embeds=embed)
    template = chat_options.read_template(ctx, host.console.note)
    if encoding is not None:
        _check_encoding(encoding)
    is_streamed = out is None and not preview
    if host.console.can_redraw and not is_streamed and "-" not in files:  # Imports and a large workbook take a while.
        host.console.progress("reading the input")
    from exo_serve.batch.job import Job
    from exo_serve.batch.replicas import ReplicaOptions

    preset = find_preset(host, normalize_model_name(model)) if model else {}
    is_template_open = template is None or "prompt_template" in chat_options.list_configured_keys(ctx)
    preset_template = preset.get("prompt_template") if is_template_open else None
    builder = _create_builder(ctx, chat_flags, model, preset, embeds=embed)
    if out:
        host.interrupt_message = "interrupted; run the same command to continue"
    note_once = cache(host.console.note)
    lister = FileLister(encoding=encoding)
    reader = RowReader(
        note=note_once,
        template=preset_template or template or None,
        input_format=input_format,
        has_header=header,
        quotes=quotes,
        sheet=sheet,
        encoding=encoding,
        skips_bad=skip_bad,
        embeds=embed,
        lister=lister,
        is_preset_template=bool(preset_template),
        is_streamed=is_streamed,
    )
    job = Job(host, builder, ReplicaOptions(start, place, spread, has_model=bool(model)), lister, skips_bad=skip_bad)
    job.run(reader.read(files, out), out, delimiter, preview)


def _create_builder(
    ctx: typer.Context, chat_flags: JsonObject, model: str | None, preset: JsonObject, *, embeds: bool
) -> RequestBuilder:
    """Combine the options with the labels or schema of `preset`, which is that of `--model`."""
    from exo_serve.batch.requests import RequestBuilder

    host = Host.of(ctx)
    configured_keys = chat_options.list_configured_keys(ctx)
    chat_defaults = chat_options.build_request_options(ctx, host.console.note)
    chat_defaults |= {"sampling": chat_options.build_sampling_params(chat_flags), "stop": chat_flags["stop"] or []}
    if preset.get("json_schema") and "json_schema" in configured_keys:
        chat_defaults.pop("json_schema", None)
    return RequestBuilder(
        model=model,
        find_default_model=cache(partial(_find_default_model, host, embeds=embeds)),
        embeds=embeds,
        system=chat_options.read_system_prompt(ctx),
        chat_defaults=chat_options.add_preset_schema(chat_defaults, preset),
        embedding_defaults={name: ctx.params[name] for name in _EMBEDDING_OPTIONS if ctx.params[name]},
        list_overridden=cache(partial(_list_overridden, host, configured_keys.difference(chat_options.TASK_KEYS))),
    )


def _check_embedding_options(ctx: typer.Context, chat_flags: JsonObject, *, embeds: bool) -> None:
    """Raise UsageError for an option on the command line that applies only with `--embed`, or only without it."""
    ignored_names = chat_flags.keys() - set(chat_options.TEMPLATE_OPTIONS) if embeds else _EMBEDDING_OPTIONS
    for param in ctx.command.params:
        if param.name in ignored_names and _is_on_command_line(ctx, param.name):
            flags = "/".join([*param.opts, *param.secondary_opts])
            raise UsageError(f"{flags} {'cannot be used with' if embeds else 'requires'} --embed", HELP_HINT)


def _check_output(ctx: typer.Context, out: Path | None, delimiter: str | None) -> None:
    if _is_on_command_line(ctx, "delimiter") and not (out and out.suffix.lower() == ".csv"):
        raise UsageError("--delimiter applies only to a .csv output", HELP_HINT)
    if out is None:
        return
    if str(out.parent) in ("/dev", "/dev/fd") or (out.exists() and not out.is_file()):
        hint = Hint.advice("use --out results.jsonl, or omit --out to print the rows")
        raise ConflictError("--out must be a regular file, since a job resumes from it", hint)
    if out.suffix.lower() in (".xls", ".xlsm", ".ods", ".numbers", ".parquet") and not out.exists():
        raise UsageError(f"--out: cannot write {out.suffix} files", Hint.advice("use .xlsx, .csv, .tsv or .jsonl"))
    if delimiter not in (None, ",", ";", "|"):
        raise UsageError("--delimiter must be ',', ';' or '|'", Hint.advice("for tabs, name the output *.tsv"))


def _check_encoding(name: str) -> None:
    try:
        "a".encode(name)
    except LookupError, ValueError:
        raise UsageError(f"--encoding: unknown encoding {name!a}", HELP_HINT) from None


def _is_on_command_line(ctx: typer.Context, name: str) -> bool:
    """Return whether an option is on the command line, as opposed to a setting or a default."""
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _list_overridden(host: Host, configured_keys: set[str], model: str) -> set[str]:
    """Return the options from the config that the preset named `model` sets too."""
    if not configured_keys:
        return set()
    return configured_keys & chat_options.list_preset_keys(find_preset(host, model))


def _find_default_model(host: Host, *, embeds: bool) -> str:
    """Return the only placed (loaded) model of the right kind, or else the default one of `exo embed`.

    Raises UsageError if there are several, or no chat model: a job runs too long to risk a wrong guess.
    """
    try:
        with host.connect() as client:
            instances = client.list_default_instances()
    except UnavailableError as error:
        if error.details.get("reason") != "absent":  # "absent" means that no node is running.
            raise
        instances = []
    capability = "embedding" if embeds else "completion"
    models = sorted({item["model"] for item in instances if capability in item.get("capabilities", ())})
    if not models and embeds:
        models = [DEFAULT_EMBEDDING_MODEL]
    if not models:
        raise UsageError("no suitable model is loaded, so -m MODEL is required", MODELS_HINT)
    if len(models) > 1:
        hint = f"exo batch --model {quote(models[0])} FILE --out FILE"
        raise UsageError(f"multiple models are placed: {', '.join(models)}", hint, code="several_models")
    name = catalog_name(models[0])
    host.console.info(f"using {name}; -m MODEL selects another")
    return name
