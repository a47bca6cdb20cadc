"""`exo batch`: run a file of requests on all replicas of a model, with the output file as the journal."""

from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Annotated

import typer

from exo_cli.api import (
    EndpointOption,
    Host,
    JsonObject,
    UnavailableError,
    UsageError,
    chat_options,
    normalize_model_name,
    quote,
    read_lines,
    rpc,
)
from exo_serve.batch.rows import HELP_HINT, InputFormat

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_CHAT_OPTIONS = (
    *chat_options.SAMPLING_OPTIONS, "system", "system_file", "logit_bias", "stop", "response_format", "json_schema",
    "tools", "think", "reasoning_effort",
)  # fmt: skip


@app.command()
def batch(
    ctx: typer.Context,
    file: Annotated[str, typer.Argument(metavar="FILE", help="Lines, CSV, JSONL or OpenAI batch JSONL (- for stdin).")],
    out: Annotated[Path, typer.Option(metavar="FILE", help="Write the results to FILE: JSONL, or CSV if it is *.csv.")],
    input_format: Annotated[
        InputFormat | None, typer.Option(help="Format of the input.", show_default="by its name and first line")
    ] = None,
    template: Annotated[
        str | None,
        typer.Option(
            metavar="TEXT",
            help="Prompt, with {NAME} for a column or key.",
            show_default="{prompt}, or {line} for lines",
        ),
    ] = None,
    template_file: Annotated[str | None, typer.Option(metavar="FILE", help="Read the template from FILE.")] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            metavar="MODEL",
            help="Model for all rows; placed first if needed.",
            show_default="each request's, else the placed one",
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
    system: chat_options.System = None,
    system_file: chat_options.SystemFile = None,
    max_tokens: chat_options.MaxTokens = None,
    temperature: chat_options.Temperature = None,
    top_p: chat_options.TopP = None,
    top_k: chat_options.TopK = None,
    min_p: chat_options.MinP = None,
    repetition_penalty: chat_options.RepetitionPenalty = None,
    repetition_context: chat_options.RepetitionContext = None,
    presence_penalty: chat_options.PresencePenalty = None,
    frequency_penalty: chat_options.FrequencyPenalty = None,
    logit_bias: chat_options.LogitBias = None,
    seed: chat_options.Seed = None,
    stop: chat_options.Stop = None,
    response_format: chat_options.ResponseFormat = None,
    json_schema: chat_options.JsonSchema = None,
    tools: chat_options.Tools = None,
    think: chat_options.Think = None,
    reasoning_effort: chat_options.ReasoningEffort = None,
    start: Annotated[
        bool, typer.Option("--start/--no-start", help="Start a temporary node if none is running.")
    ] = True,
    place: Annotated[bool, typer.Option("--place/--no-place", help="Place the model if needed.")] = True,
    endpoint: EndpointOption = None,
) -> None:
    """Run a file of prompts on all replicas of a model.

    The whole input is checked first. Each result is appended to --out as it arrives, so running the same command again
    does only the rows that are missing, failed or changed. A finished file is in input order, with one result or one
    error per row. The job yields to interactive requests. For OpenAI requests, the options are defaults.

    Exit with code 12 if the input has a bad row, and with code 7 if the file is finished but some rows failed.
    """
    from exo_serve.batch.job import run_job
    from exo_serve.batch.replicas import ReplicaOptions
    from exo_serve.batch.requests import RequestBuilder
    from exo_serve.batch.rows import read_rows

    host = Host.of(ctx)
    if [file, template_file, system_file, json_schema, tools].count("-") > 1:
        raise UsageError("only one argument or option can read stdin (-)", HELP_HINT)
    if str(out) == "-":
        raise UsageError("--out must be a file, since a job resumes from it", "exo batch FILE --out results.jsonl")
    if embed:
        _reject_chat_options(ctx)
    elif _is_on_command_line(ctx, "dimensions") or _is_on_command_line(ctx, "prompt_name"):
        raise UsageError("--dimensions and --prompt-name require --embed", HELP_HINT)
    if template_file is not None:
        if template is not None:
            raise UsageError("--template cannot be used with --template-file", HELP_HINT)
        template = "\n".join(text for _, text in read_lines(template_file)).strip()
    capability = "embedding" if embed else "completion"
    builder = RequestBuilder(
        model=normalize_model_name(model) if model else model,
        find_default_model=cache(partial(_find_placed_model, host, capability)),
        embeds=embed,
        system=chat_options.read_system_prompt(ctx),
        chat_defaults=_build_chat_defaults(ctx, host.console.info),
        embedding_defaults={name: ctx.params[name] for name in ("dimensions", "prompt_name") if ctx.params[name]},
    )
    host.interrupt_message = "interrupted; run the same command to continue"
    rows = read_rows(file, input_format, template, host.console.info)
    run_job(host, file, rows, builder, out, ReplicaOptions(start, place, spread))


def _is_on_command_line(ctx: typer.Context, name: str) -> bool:
    """Return whether an option is on the command line, as opposed to a setting or a default."""
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _reject_chat_options(ctx: typer.Context) -> None:
    """Raise UsageError if the command line has an option that does not apply to embeddings."""
    for param in ctx.command.params:
        if param.name in _CHAT_OPTIONS and _is_on_command_line(ctx, param.name):
            flags = "/".join([*param.opts, *param.secondary_opts])
            raise UsageError(f"{flags} cannot be used with --embed", HELP_HINT)


def _build_chat_defaults(ctx: typer.Context, warn: Callable[[str], None]) -> JsonObject:
    params = chat_options.build_request_options(ctx, warn)
    return {**params, "sampling": chat_options.build_sampling_params(ctx.params), "stop": [*(ctx.params["stop"] or ())]}


def _find_placed_model(host: Host, capability: str) -> str:
    """Return the only placed (loaded) model with a capability, as the default for `--model`.

    Raises UsageError if there is none or several: a job runs too long to risk a wrong guess.
    """
    try:
        instances = host.call(rpc.instances())["items"]
    except UnavailableError as error:
        if error.details.get("reason") != "absent":  # "absent" means that no node is running.
            raise
        instances = []
    models = sorted({item["model"] for item in instances if capability in item.get("capabilities", ())})
    if not models:
        raise UsageError(
            "no suitable model is placed, so --model is required", "exo batch --model MODEL FILE --out FILE"
        )
    if len(models) > 1:
        hint = f"exo batch --model {quote(models[0])} FILE --out FILE"
        raise UsageError(f"multiple models are placed: {', '.join(models)}", hint, code="several_models")
    return models[0]
