"""The options of commands that generate text, and their conversion to the parameters of a chat request.

The functions read `ctx.params` by name, so a command must name its parameters as `exo chat` does.
"""

import json
from collections.abc import Callable, Mapping
from itertools import combinations
from typing import Annotated, Any, Literal, cast

import typer

from exo_cli.config.settings import implicit_options
from exo_cli.config.short_schemas import build_field_schema, build_label_schema
from exo_cli.engine.core.errors import BadDataError, UsageError
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import parse_logit_bias
from exo_cli.engine.store.parameters import SAMPLING_OPTIONS as SAMPLING_OPTIONS
from exo_cli.engine.store.parameters import WHOLE_CONTEXT as WHOLE_CONTEXT
from exo_cli.engine.system.filesystem.text import replace_invalid_utf8

System = Annotated[str | None, typer.Option(metavar="TEXT", help="System prompt.")]
SystemFile = Annotated[str | None, typer.Option(metavar="FILE", help="Read the system prompt from FILE (- for stdin).")]
ResponseFormat = Annotated[
    Literal["json"] | None, typer.Option("--format", help="Constrain the response to a JSON object.")
]
ReasoningEffort = Annotated[
    Literal["low", "medium", "high"] | None,
    typer.Option(help="Reasoning effort, for models that have such levels.", show_default="the model's"),
]
MaxTokens = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="N",
        help="Maximum number of tokens to generate, including reasoning.",
        show_default="the remaining context",
    ),
]
Temperature = Annotated[
    float | None,
    typer.Option(
        min=0,
        max=10,
        metavar="T",
        help="Sampling temperature; 0 is greedy decoding.",
        show_default="the model's, else 0.7",
    ),
]
TopP = Annotated[
    float | None,
    typer.Option(
        min=0.001,
        max=1,
        metavar="P",
        help="Nucleus sampling threshold; 1 disables it.",
        show_default="the model's, else 1.0",
    ),
]
TopK = Annotated[
    int | None,
    typer.Option(
        min=0,
        metavar="N",
        help="Sample from the N most likely tokens; 0 disables it.",
        show_default="the model's, else 0",
    ),
]
MinP = Annotated[
    float | None,
    typer.Option(
        min=0,
        max=1,
        metavar="P",
        help="Minimum probability relative to the most likely token; 0 disables it.",
        show_default="the model's, else 0.0",
    ),
]
RepetitionPenalty = Annotated[
    float | None,
    typer.Option(
        min=0.01,
        max=10,
        metavar="P",
        help="Values above 1 penalize recent prompt and response tokens.",
        show_default="the model's, else 1.0",
    ),
]
RepetitionContext = Annotated[
    int | None,
    typer.Option(
        min=1, metavar="N", help="Number of recent tokens that the repetition penalty covers.", show_default="64"
    ),
]
PresencePenalty = Annotated[
    float | None,
    typer.Option(
        min=-2,
        max=2,
        metavar="P",
        help="Penalize tokens that already appear in the response.",
        show_default="the model's, else 0.0",
    ),
]
FrequencyPenalty = Annotated[
    float | None,
    typer.Option(
        min=-2,
        max=2,
        metavar="P",
        help="Penalize tokens by how often they appear in the response.",
        show_default="the model's, else 0.0",
    ),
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
    typer.Option(metavar="FIELDS", help="Answer with these fields, as JSON. Example: 'name, age int, mood happy|sad'."),
]
Seed = Annotated[
    int | None,
    typer.Option(
        min=0, max=2**32 - 1, metavar="N", help="Random seed for reproducible sampling.", show_default="random"
    ),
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


def build_sampling_params(options: Mapping[str, Any]) -> JsonObject:
    """Return the sampling parameters that are set in the command's options."""
    params = {name: options[name] for name in SAMPLING_OPTIONS if options[name] is not None}
    if options.get("labels"):
        params.setdefault("temperature", 0.0)
    return params


def build_request_options(ctx: typer.Context, warn: Callable[[str], None]) -> JsonObject:
    """Build the request parameters for reasoning, tools, logit bias and JSON schema, and validate `--stop`.

    Raises:
        ExoError: an option is invalid or its file cannot be read.
    """
    from exo_cli.config.input_files import load_json

    options = _resolve_conflicts(ctx)
    params: JsonObject = {}
    if "" in (options["stop"] or ()):
        raise UsageError("--stop: stop sequence must not be empty", 'exo chat --stop "###"')
    if options["think"] is not None:
        params["think"] = options["think"]
    if (effort := options["reasoning_effort"]) is not None:
        params.setdefault("think", True)
        params["reasoning_effort"] = effort
    if options["response_format"] is not None:
        params["json_schema"] = JSON_OBJECT_SCHEMA
    if options["tools"] is not None:
        params["tools"] = load_tools(options["tools"], warn)
    if options["logit_bias"]:
        params["logit_bias"] = [parse_logit_bias_option(bias, "exo chat") for bias in options["logit_bias"]]
    if (file := options["json_schema"]) is not None:
        schema = load_json(file, "--json-schema", """echo '{"type": "object"}' | exo chat --json-schema - PROMPT""")
        params["json_schema"] = json.dumps(schema, ensure_ascii=False)
    for name, build_schema in (("labels", build_label_schema), ("schema", build_field_schema)):
        if options.get(name) is not None:  # A plugin's command may not have the option.
            params["json_schema"] = json.dumps(build_schema(replace_invalid_utf8(options[name])), ensure_ascii=False)
    return params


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
    if options["think"] is False:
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
    """Return the prompt from `--system` or `--system-file`, or None if neither is set.

    An option on the command line overrides one from the settings. If both come from the settings, the file wins.

    Raises:
        ExoError: both options are on the command line, or the file is unreadable or is not text.
    """
    from exo_cli.config.input_files import read_text

    text = ctx.params["system"]
    file = ctx.params["system_file"]
    not_on_command_line = implicit_options(ctx)  # the options that are unset or come from the settings
    is_text_on_command_line = "system" not in not_on_command_line
    is_file_on_command_line = "system_file" not in not_on_command_line
    if is_text_on_command_line and is_file_on_command_line:
        raise UsageError("--system cannot be used with --system-file", f"{ctx.command_path} --help")
    if file is not None and not is_text_on_command_line:
        return read_text(file, "--system-file").strip()
    return None if text is None else replace_invalid_utf8(text)
