"""The options of commands that generate text, and their conversion to the parameters of a chat request.

A command takes them all with `@with_option_flags(RequestOptions)`, or some with annotations such as `TopP`.
The functions read `ctx.params` by name, so a command must then name its parameters as `RequestOptions` does.
"""

import json
from collections.abc import Callable, Mapping
from itertools import combinations
from typing import Annotated, Any, Literal, cast

import typer

from exo_cli.config.flag_parameters import build_annotation
from exo_cli.config.flag_parameters import with_option_flags as with_option_flags
from exo_cli.config.settings import implicit_options, option_source
from exo_cli.config.short_schemas import build_field_schema, build_label_schema, list_labels
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import parse_logit_bias
from exo_cli.engine.core.placement_options import PresetOptions, options_of
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS as SAMPLING_OPTIONS
from exo_cli.engine.core.sampling_options import SamplingOptions
from exo_cli.engine.store.parameters import TASK_KEYS as TASK_KEYS
from exo_cli.engine.store.parameters import WHOLE_CONTEXT as WHOLE_CONTEXT
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8

System = Annotated[str | None, typer.Option(metavar="TEXT", help="System prompt.")]
SystemFile = Annotated[str | None, typer.Option(metavar="FILE", help="Read the system prompt from FILE (- for stdin).")]
ResponseFormat = Annotated[
    Literal["json"] | None, typer.Option("--format", help="Constrain the response to a JSON object.")
]
ReasoningEffort = Annotated[
    Literal["low", "medium", "high", "xhigh", "max"] | None,
    typer.Option(help="Reasoning effort, for models that have such levels.", show_default="the model's"),
]
LogitBias = Annotated[
    list[str] | None,
    typer.Option(metavar="TOKEN=B", help="Add B (-100 to 100) to the logit of a token ID; repeatable."),
]
JsonSchema = Annotated[
    str | None, typer.Option(metavar="FILE", help="Constrain the response to the JSON schema in FILE (- for stdin).")
]
Labels = Annotated[
    str | None, typer.Option(metavar="A,B", help="Answer with one of these labels. The temperature defaults to 0.")
]
ShortSchema = Annotated[
    str | None,
    typer.Option(metavar="FIELDS", help="Answer with JSON fields (? allows null): 'name, age int?, mood happy|sad'."),
]
Stop = Annotated[
    list[str] | None, typer.Option(metavar="TEXT", help="Stop sequence, excluded from the response; repeatable.")
]
Think = Annotated[
    bool | None,
    typer.Option(
        "--think/--no-think",
        help="Enable reasoning, if the model supports it.",
        show_default="the model's",
    ),
]
Tools = Annotated[
    str | None,
    typer.Option(metavar="FILE", help="JSON file of tool definitions (- for stdin). Tool calls print as JSON."),
]
Template = Annotated[
    str | None,
    typer.Option(metavar="TEXT", help="Prompt, with {NAME} for the input, a column or a key."),
]
TemplateFile = Annotated[str | None, typer.Option(metavar="FILE", help="Read the template from FILE (- for stdin).")]


class TemplateOptions:
    """The options that turn an input into a prompt. A preset can hold them."""

    template: Template
    template_file: TemplateFile


class StoredOptions(SamplingOptions):
    """The options of a request that a preset can hold."""

    system: System
    system_file: SystemFile
    stop: Stop
    logit_bias: LogitBias
    labels: Labels
    schema: ShortSchema
    json_schema: JsonSchema
    response_format: ResponseFormat


class RequestOptions(StoredOptions):
    """The options of a chat request."""

    think: Think
    reasoning_effort: ReasoningEffort
    tools: Tools


def __getattr__(name: str) -> Any:
    """Return the annotation of one sampling option: `TopP` for `top_p`."""
    for key, option in SAMPLING_OPTIONS.items():
        if name == key.title().replace("_", ""):
            return build_annotation(option)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


_TOOLS_HINT = """echo '[{"name": "weather", "parameters": {"type": "object"}}]' | exo chat --tools - PROMPT"""
_TOOL_FIELDS = ("name", "description", "parameters")
_TOOL_KEY_ALIASES = {"input_schema": "parameters", "inputSchema": "parameters"}


def load_tools(file: str, warn: Callable[[str], None]) -> list[JsonObject]:
    """Load one tool definition or a list of them, in OpenAI, Anthropic or MCP format.

    Raises:
        NotFoundError: the file does not exist.
        BadDataError: the file is unreadable or is not a set of tool definitions.
    """
    from exo_cli.config.input_files import format_unknown_keys, load_json

    document = load_json(file, "--tools", _TOOLS_HINT)
    if isinstance(document, dict):
        document = document.get("tools", document)  # The list may be wrapped, as in a request body.
    entries = document if isinstance(document, list) else [document]
    tools = [
        {_TOOL_KEY_ALIASES.get(key, key): value for key, value in _unwrap_tool(entry).items()} for entry in entries
    ]
    if not tools or not all(isinstance(tool.get("name"), str) for tool in tools):
        raise BadDataError(f"--tools: {file} does not contain valid tool definitions: each needs a name", _TOOLS_HINT)

    keys = [key for tool in tools for key in tool]
    for warning in format_unknown_keys(file, keys, (*_TOOL_FIELDS, "strict", "type")):
        warn(warning)
    definitions = []
    for tool in tools:
        definition = {name: tool[name] for name in _TOOL_FIELDS if tool.get(name) is not None}
        if tool.get("strict") is True:
            definition["strict"] = True
        definitions.append(definition)
    return definitions


def _unwrap_tool(entry: object) -> JsonObject:
    """Return a tool's definition without OpenAI's `function` wrapper, or {} if the entry is not an object."""
    match entry:
        case {"function": dict() as function}:
            return cast("JsonObject", function)
        case dict():
            return cast("JsonObject", entry)
        case _:
            return {}


SCHEMA_OPTIONS = ("response_format", "json_schema", "schema", "labels")
"""Each of these sets the request's `json_schema`."""
JSON_OBJECT_SCHEMA = '{"type": "object"}'
TEMPLATE_OPTIONS = ("template", "template_file")
_PRESET_KEYS = {*SAMPLING_OPTIONS, *options_of(PresetOptions), *TASK_KEYS, "system", "stop", "logit_bias"}
_OPTIONS_BY_KEY = {
    "system": ("system", "system_file"),
    "prompt_template": TEMPLATE_OPTIONS,
    "json_schema": SCHEMA_OPTIONS,
}
"""The keys of a preset that any of several options can set."""


def build_sampling_params(options: Mapping[str, Any]) -> JsonObject:
    """Return the sampling parameters that are set in the command's options."""
    params = {name: options[name] for name in SAMPLING_OPTIONS if options.get(name) is not None}
    if options.get("labels"):
        params.setdefault("temperature", 0.0)
    return params


def list_configured_keys(ctx: typer.Context) -> set[str]:
    """Return the keys of a preset that the environment or a config file has set. A preset overrides these."""
    keys = {name for name in ctx.params if option_source(ctx, name)}
    typed_options = ctx.params.keys() - implicit_options(ctx).keys()
    for key, names in _OPTIONS_BY_KEY.items():
        if typed_options.intersection(names):
            keys.discard(key)
        elif keys.intersection(names):
            keys.add(key)
    return keys & _PRESET_KEYS


def list_preset_keys(preset: Mapping[str, Any]) -> set[str]:
    """Return the keys that a preset sets, with each sampling option as a key of its own."""
    settings = {**preset, **(preset.get("sampling") or {})}
    keys = {key for key, value in settings.items() if value not in (None, "", [], ())}
    if any(message["role"] == "system" for message in preset.get("messages") or ()):
        keys.add("system")
    return keys & _PRESET_KEYS


def add_preset_schema(params: JsonObject, preset: Mapping[str, Any]) -> JsonObject:
    """Return request parameters with a preset's labels or schema, unless they have their own. Tools rule out labels."""
    if not preset.get("json_schema") or ("tools" in params and list_labels(preset)):
        return params
    return {"json_schema": preset["json_schema"], **params}


def list_input_files(options: Mapping[str, Any]) -> list[str | None]:
    """Return the values of the options that name a file, or `-` for stdin."""
    return [options["system_file"], options["json_schema"], options.get("tools"), options.get("template_file")]


def build_request_options(ctx: typer.Context, warn: Callable[[str], None]) -> JsonObject:
    """Build the request parameters for reasoning, tools, logit bias and JSON schema, and validate `--stop`.

    Raises:
        ExoError: an option is invalid or its file cannot be read.
    """
    options = _resolve_conflicts(ctx)
    params: JsonObject = {}
    if "" in (options["stop"] or ()):
        raise UsageError("--stop: stop sequence must not be empty", 'exo chat --stop "###"')
    if options["think"] is not None:
        params["think"] = options["think"]
    if (effort := options["reasoning_effort"]) is not None:
        params.setdefault("think", True)
        params["reasoning_effort"] = effort
    if options["tools"] is not None:
        params["tools"] = load_tools(options["tools"], warn)
    if options["logit_bias"]:
        params["logit_bias"] = [parse_logit_bias_option(bias, "exo chat") for bias in options["logit_bias"]]
    if (schema := build_json_schema(ctx)) is not None:
        params["json_schema"] = schema
    return params


def build_json_schema(ctx: typer.Context) -> str | None:
    """Return the JSON schema that one of `SCHEMA_OPTIONS` sets, or None. Raises ExoError if it is invalid."""
    from exo_cli.config.input_files import load_json

    options = _resolve_conflicts(ctx)
    if options["response_format"] is not None:
        return JSON_OBJECT_SCHEMA
    if (file := options["json_schema"]) is not None:
        schema = load_json(file, "--json-schema", """echo '{"type": "object"}' | exo chat --json-schema - PROMPT""")
        return json.dumps(schema, ensure_ascii=False)
    for name, build_schema in (("labels", build_label_schema), ("schema", build_field_schema)):
        if options.get(name) is not None:  # A plugin's command may not have the option.
            return json.dumps(build_schema(replace_invalid_utf8(options[name])), ensure_ascii=False)
    return None


def parse_logit_bias_option(text: str, command: str) -> tuple[int, float]:
    """Parse one `--logit-bias`. Raises UsageError, with an example for `command`."""
    if (bias := parse_logit_bias(text)) is None:
        raise UsageError(f"--logit-bias: expected TOKEN=B, got {text!a}", f"{command} --logit-bias 198=-100")
    return bias


def _resolve_conflicts(ctx: typer.Context) -> dict[str, Any]:
    """Return the command's options, with one of each mutually exclusive pair set to None.

    The one from the environment or a config file is dropped. If both are on the command line, raise UsageError.
    """
    options = dict(ctx.params)
    not_on_command_line = implicit_options(ctx)
    conflicts = [*combinations(SCHEMA_OPTIONS, 2), ("labels", "tools")]
    if options.get("think") is False:
        conflicts.append(("reasoning_effort", "think"))
    flags = {param.name: param.opts[0] for param in ctx.command.params} | {"think": "--no-think"}
    for first, second in conflicts:
        if options.get(first) is None or options.get(second) is None:
            continue
        if first in not_on_command_line:
            options[first] = None
        elif second in not_on_command_line:
            options[second] = None
        else:
            raise UsageError(f"{flags[first]} and {flags[second]} cannot be combined", f"{ctx.command_path} --help")
    return options


def read_system_prompt(ctx: typer.Context) -> str | None:
    """Return the prompt from `--system` or `--system-file`, or None if neither is set. Raises ExoError."""
    return _read_text_option(ctx, "system")


def read_template(ctx: typer.Context, warn: Callable[[str], None]) -> str | None:
    """Return the template from `--template` or `--template-file`, or None if neither is set. Raises ExoError."""
    template = _read_text_option(ctx, "template")
    if template and template == ctx.params["template"] and "\\n" in template and "\n" not in template:
        remedy = "for a line break, write $'a\\nb' in bash or zsh, or use --template-file"
        warn(f"warning: \\n in the template reaches the model as a backslash and an n; {remedy}")
    return template


def _read_text_option(ctx: typer.Context, name: str) -> str | None:
    """Return the text from `--NAME` or `--NAME-file`, or None if neither is set.

    An option on the command line overrides one from the settings. If both come from the settings, the file wins.

    Raises:
        ExoError: both options are on the command line, or the file is unreadable or is not text.
    """
    from exo_cli.config.input_files import read_text

    text = ctx.params[name]
    file = ctx.params[f"{name}_file"]
    not_on_command_line = implicit_options(ctx)  # the options that are unset or come from the settings
    is_text_on_command_line = name not in not_on_command_line
    is_file_on_command_line = f"{name}_file" not in not_on_command_line
    if is_text_on_command_line and is_file_on_command_line:
        raise UsageError(f"--{name} cannot be used with --{name}-file", f"{ctx.command_path} --help")
    if file is not None and not is_text_on_command_line:
        return read_text(file, f"--{name}-file").strip()
    return None if text is None else replace_invalid_utf8(text)
