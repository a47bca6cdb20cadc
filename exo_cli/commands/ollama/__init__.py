"""Ollama's commands, as aliases that translate their arguments and run built-in commands.

An alias also accepts the options of the command that it stands for.
"""

import io
import os
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import typer

from exo_cli.api import (
    ConflictError,
    ExoError,
    Host,
    NotFoundError,
    UsageError,
    call_model_rpc,
    catalog_name,
    normalize_model_name,
    select_endpoint,
)
from exo_cli.cmdutil.repeated_options import add_global_values, check_single_value
from exo_cli.commands import ALIASES
from exo_cli.commands.ollama.arguments import Arguments, split_arguments
from exo_cli.commands.ollama.ps import list_instances
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.help import find_examples


class CommandRunner(Protocol):
    """Runs a built-in command in this process."""

    def __call__(self, name: str, *args: str) -> None: ...


@dataclass(frozen=True, slots=True)
class Call:
    """One invocation of an alias. `run(name, *args)` runs a built-in exo command."""

    host: Host
    run: CommandRunner
    arguments: Arguments


def run_alias(ctx: typer.Context, run: CommandRunner) -> None:
    """Run the Ollama command that `ctx` names: split `ctx.args`, handle --help and usage errors, call its handler."""
    host = Host.of(ctx)
    name = str(ctx.info_name)
    alias = ALIAS_SPECS[name]
    arguments = split_arguments(name, ctx.args, alias.options)
    if "-h" in arguments.options or "--help" in arguments.options:
        host.console.data(f"Usage: exo {name} {alias.usage}\n\n  {alias.summary}")
        host.console.data(f"\n  Also accepts the options in: exo {ALIASES[name]} --help\n\nExamples:")
        for purpose, line in find_examples(name):
            host.console.data(f"  # {purpose}\n  {line}")
        return
    stops_all = name == "stop" and "--all" in arguments.options
    if len(arguments.positional) not in alias.n_arguments:
        required_usage = alias.usage.partition(" [-")[0]  # without the optional flags
        raise UsageError(f"usage: exo {name} {required_usage}", f"exo {name} --help")
    if name == "run":
        from exo_cli.commands.chat.file_names import join_file_names

        model, *prompt = arguments.positional
        start = ctx.args.index(model)  # The model may be a file too.
        words = [*ctx.args[:start], *join_file_names(ctx.args[start:], prompt)]
        arguments = split_arguments(name, words, alias.options)
    if arguments.endpoints:  # Apply it now: a handler may query the node before the built-in command parses it.
        check_single_value("--endpoint", add_global_values(host, "--endpoint", arguments.endpoints))
        select_endpoint(ctx, arguments.endpoints[0])
    if not stops_all:
        alias.handler(Call(host, run, arguments))
    elif arguments.positional or views.list_unloadable(list_instances(host)):
        run("delete", "--unload", *ctx.args)
    else:
        host.console.info("no model is loaded")


def _run(call: Call) -> None:
    """Translate `ollama run` to `exo chat`, or to `exo embed` for embeddings, or to `exo place` for an empty prompt."""
    arguments = call.arguments
    model, *prompt = arguments.positional
    exo_options = list(arguments.options)
    ollama_options = arguments.own
    has_embedding_options = "--dimensions" in ollama_options or "--truncate" in ollama_options
    if has_embedding_options:
        if "--dimensions" in ollama_options:
            exo_options.append(f"--dimensions={ollama_options['--dimensions']}")
        if ollama_options.get("--truncate", "false") != "false":
            exo_options.append("--truncate")
        texts = [" ".join(prompt)] if prompt else []
        call.run("embed", f"--model={model}", *exo_options, "--", *texts)
        return

    is_load = prompt == [""] and not _has_piped_input()  # Ollama's way to load a model, or to unload it
    if is_load and _is_zero(ollama_options.get("--keepalive", "")):
        _stop(call, normalize_model_name(model))
        return
    if "--keepalive" in ollama_options:
        exo_options.append(f"--keep-alive={_translate_keep_alive(ollama_options['--keepalive'])}")
    if is_load:
        call.run("place", *exo_options, "--", model)
        return

    exo_options += _translate_chat_options(arguments)
    try:
        call.run("chat", f"--model={model}", *exo_options, "--", *prompt)
    except UsageError as error:  # If the model turns out to be an embedding model, embed the prompt instead.
        is_embedding_model = error.details.get("capabilities") == ["embedding"]
        can_embed_prompt = is_embedding_model and not _has_piped_input() and bool(prompt)
        if not can_embed_prompt:
            raise
        call.run("embed", f"--model={model}", *arguments.options, "--", " ".join(prompt))


def _translate_chat_options(arguments: Arguments) -> list[str]:
    options = list[str]()
    if think := arguments.own.get("--think"):  # true, false or an effort level
        options.append({"true": "--think", "false": "--no-think"}.get(think, f"--reasoning-effort={think}"))
    exo_flags = {"--verbose": "--stats", "--nowordwrap": "--raw", "--hidethinking": "--hide-thinking"}
    return options + [flag for ollama_flag, flag in exo_flags.items() if arguments.is_on(ollama_flag)]


def _translate_keep_alive(duration: str) -> str:
    """Translate Ollama's special durations: a negative one never unloads, and zero unloads as soon as possible."""
    if duration.startswith("-"):
        return "forever"
    if _is_zero(duration):
        return f"{rpc.MIN_KEEP_ALIVE_SECONDS}s"
    return duration


def _is_zero(duration: str) -> bool:
    return duration.rstrip("smh") == "0"


def _has_piped_input() -> bool:
    mode = os.fstat(sys.stdin.fileno()).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISREG(mode)


def _pull(call: Call) -> None:
    call.run("models", "pull", *call.arguments.options, "--", *call.arguments.positional)


def _list(call: Call) -> None:
    call.run("models", "list", *call.arguments.options, "--", *call.arguments.positional)


_SHOW_OPTIONS = {
    "--system": ["--output=value=.system"],
    "--parameters": ["--fields=sampling,context_tokens"],
    "--modelfile": ["--output=json"],
    "--verbose": [],
}
"""The options of `exo models show` that select the same part, for the formats of `--output`."""
_UNSUPPORTED_SHOW_FLAGS = ("--template", "--license")


def _show(call: Call) -> None:
    """Translate `ollama show` to `exo models show`.

    --system, --parameters or --modelfile selects one part of a preset. That part is printed as Ollama prints it, unless
    an output format was requested.
    """
    [model] = call.arguments.positional
    options = call.arguments.options
    part_flag = _parse_part_flag(call.arguments, model)
    has_format = call.host.json_output or any(word.startswith(("-o", "--output", "--fields")) for word in options)
    if part_flag and not has_format:
        console = call.host.console
        if isinstance(console.out, io.TextIOWrapper) and not console.on_terminal:
            console.out.reconfigure(encoding="utf-8")  # Input files are read as UTF-8 in any locale.
        console.text(_format_part(call.host, model, part_flag))
    else:
        call.run("models", "show", *_select_part(call, part_flag), *options, "--", model)


def _select_part(call: Call, part_flag: str | None) -> list[str]:
    """Return the options of `exo models show` that select a part, unless the user has given the same option."""
    if part_flag is None:
        return []
    options = call.arguments.options
    if part_flag == "--parameters":
        is_given = any(word.startswith("--fields") for word in options)
    else:
        precedes_alias = "--output" in call.host.global_option_values
        is_given = precedes_alias or any(word.startswith(("-o", "--output")) for word in options)
    return [] if is_given else _SHOW_OPTIONS[part_flag]


def _parse_part_flag(arguments: Arguments, model: str) -> str | None:
    """Return the flag of `ollama show` that selects what to print: --system, --parameters, --modelfile or None.

    Raises UsageError if several are given, or for --template or --license, which exo does not support.
    """
    ollama_flags = list(arguments.own)  # the given flags that belong to Ollama rather than to exo
    for flag in ollama_flags:
        if flag in _UNSUPPORTED_SHOW_FLAGS:
            hint = f'ls "$(exo models path {quote(model)})"'
            raise UsageError(f"{flag}: a model's {flag.removeprefix('--')} is among its files", hint)
    # --verbose is accepted for compatibility, but selects nothing.
    part_flags = [flag for flag in ollama_flags if flag != "--verbose" and arguments.is_on(flag)]
    if len(part_flags) > 1:
        raise UsageError(f"{part_flags[0]} cannot be used with {part_flags[1]}", f"exo show {quote(model)} --modelfile")
    return part_flags[0] if part_flags else None


def _format_part(host: Host, model: str, flag: str) -> str:
    """Return a preset's --system, --modelfile or --parameters text, which `--system-file` or `exo create` can read."""
    from exo_cli.commands.models import find_model
    from exo_cli.config.modelfile import format_modelfile, format_parameters

    item = find_model(host, model)["item"]
    if flag == "--system":
        system = item.get("system")
        return f"{system}\n" if system else ""
    return format_modelfile(item) if flag == "--modelfile" else format_parameters(item)


def _find_instances(host: Host, name: str) -> list[str]:
    """Return the IDs of the instances that match a model name, or else of those that serve a preset of that name."""
    reply = list_instances(host, name)
    return reply.get("matches") or [item["instance_id"] for item in reply["items"] if name in item.get("presets", ())]


def _find_instances_of_files(host: Host, name: str) -> list[str]:
    """Return the IDs of the instances that use a stored model's files, whether placed by its name or by its path."""
    names = [name]
    stored = _find_stored_model(host, name)
    if stored and stored.get("source") != "preset":  # A preset's path is that of its base model.
        names += filter(None, (stored["model"], stored.get("path")))
    instance_ids = list[str]()
    for model_name in dict.fromkeys(names):
        instance_ids += _find_instances(host, model_name)
    return list(dict.fromkeys(instance_ids))


def _find_stored_model(host: Host, name: str) -> rpc.Model | None:
    return next(iter(call_model_rpc(host, rpc.models(model=name))["items"]), None)


def _for_each_model(action: Callable[[Call, str], None]) -> Callable[[Call], None]:
    """Return a handler that runs `action` on each model argument, even after one fails."""

    def run_all(call: Call) -> None:
        errors = list[ExoError]()
        for name in call.arguments.positional:
            try:
                action(call, normalize_model_name(name))
            except ExoError as error:
                errors.append(error)
        if errors:
            call.host.fail_all(errors)

    return run_all


def _stop_all(call: Call) -> None:
    """Unload the named models, or else the only one that is loaded."""
    if not call.arguments.positional:
        names = sorted({item["model"] for item in views.list_unloadable(list_instances(call.host))})
        if len(names) != 1:  # A bare `exo stop` may be meant to stop the node.
            problem = f"several models are loaded: {', '.join(names)}" if names else "no model is loaded"
            raise UsageError(problem, "exo stop MODEL" if names else "exo ps", Hint("exo node stop", "stops the node"))
        call.arguments.positional = names
    _for_each_model(_stop)(call)


def _stop(call: Call, name: str) -> None:
    """Unload a model's instances (`ollama stop`). Raises NotFoundError if the model is unknown."""
    reply = list_instances(call.host, name)
    absent = [item for item in reply.get("unloaded", ()) if name in {item["model"], catalog_name(item["model"])}]
    instance_ids = _find_instances(call.host, name) or _find_instances_of_files(call.host, name)
    own = [item for item in views.list_unloadable(reply) if item in absent or item["instance_id"] in instance_ids]
    if selectors := [*dict.fromkeys(item["model"] for item in own)] or instance_ids:  # An adopted model is refused.
        call.run("delete", "--unload", *call.arguments.options, *selectors)
    elif absent or _find_stored_model(call.host, name):
        call.host.console.info(f"{name} is not loaded")
    else:
        raise NotFoundError(f"model {name!a} not found", "exo ps")


def _remove(call: Call, name: str) -> None:
    """Delete a model's files. If the model is in use, delete its instances and try again."""
    if "/" not in name:  # an Ollama-style name, such as llama3.2:1b
        name = name.removesuffix(":latest")
        # `models rm` does not delete by an abbreviated name without asking. A name with a tag such as `:1b` is specific
        # enough to need no confirmation, so expand it to the full name here.
        if ":" in name and (stored := _find_stored_model(call.host, name)):
            name = stored["model"]
    try:
        call.run("models", "rm", *call.arguments.options, "--", name)
    except ConflictError as error:
        name = str(error.details.get("full_name", name))
        instance_ids = _find_instances_of_files(call.host, name)
        if not instance_ids:
            raise
        with call.host.connect() as client:
            for instance_id in instance_ids:
                call.host.console.info(f"unloading {name} ({instance_id})")
                client.call(rpc.delete(instance_id=instance_id, **call.host.command_metadata()))
                call.host.wait_instance(client, instance_id, "deleted", _UNLOAD_TIMEOUT_SECONDS)
        call.run("models", "rm", *call.arguments.options, "--", name)


def _remove_all(call: Call) -> None:
    from exo_cli.commands.models import sort_dependents_first

    call.arguments.positional = sort_dependents_first(call.host, call.arguments.positional)
    _for_each_model(_remove)(call)


def _create(call: Call) -> None:
    """Create a preset from a Modelfile. If that replaces a preset, back up the old one and say how to restore it."""
    ollama_options = call.arguments.own  # the options that Ollama defines
    exo_options = call.arguments.options  # all other options, which are passed on
    name = call.arguments.positional[0].removesuffix(":latest")
    file = ollama_options.get("--file") or "Modelfile"
    if quantization := ollama_options.get("--quantize"):
        raise UsageError("a preset cannot quantize its model", _suggest_conversion(call.host, file, name, quantization))

    old_preset = _find_preset(call.host, name)
    backup = call.host.back_up_preset(old_preset) if old_preset else None
    call.run("models", "add", "--replace", f"--modelfile={file}", *exo_options, "--", name)
    if backup:
        call.host.console.info(f"replaced the preset {name}")
        selected = call.host.selected_endpoint
        endpoint = f" --endpoint {quote(selected.address)}" if selected else ""
        call.host.console.hint(Hint(f"exo models add --replace -f {quote(backup)}{endpoint}", "restores the old one"))


def _suggest_conversion(host: Host, modelfile: str, name: str, quantization: str) -> str:
    """Return the `exo models convert` command to run instead of `ollama create NAME --quantize QUANTIZATION`."""
    from exo_cli.commands.models import load_modelfile

    source = load_modelfile(modelfile, host.console.info).params["from"]
    target = name.replace(":", "-")  # A converted model's name cannot have a tag, so `llama:q4` becomes `llama-q4`.
    bits_option = " --bits 8" if "8" in quantization else ""  # Ollama's q8_0 has 8 bits. Others get exo's default.
    return f"exo models convert {quote(source)}{bits_option} --to {quote(target)}"


def _find_preset(host: Host, name: str) -> rpc.Model | None:
    with suppress(NotFoundError, UsageError):  # `models add` reports an invalid name.
        item = _find_stored_model(host, name)
        if item and item.get("source") == "preset" and item["model"] == name:
            return item
    return None


def _copy(call: Call) -> None:
    source, name = call.arguments.positional
    call.run("models", "add", f"--from={source}", *call.arguments.options, "--", name)


class Alias(NamedTuple):
    """An alias's help, its number of positional arguments, and whether each of Ollama's options takes a value."""

    handler: Callable[[Call], None]
    usage: str
    summary: str
    n_arguments: range
    options: Mapping[str, bool] = {}


_UNLOAD_TIMEOUT_SECONDS = 60.0
_ONE, _SOME = range(1, 2), range(1, 1 << 20)
_RUN_OPTIONS = {"--keepalive": True, "--dimensions": True} | dict.fromkeys(
    ("--think", "--hidethinking", "--verbose", "--nowordwrap", "--truncate"), False
)
_LIST = Alias(_list, "[PREFIX]", "List the models on this machine.", range(2))
ALIAS_SPECS = {
    "run": Alias(
        _run,
        "MODEL [PROMPT] [--keepalive TIME] [--think[=LEVEL]] [--verbose]",
        "Chat with a model, downloading it first if needed.",
        _SOME,
        _RUN_OPTIONS,
    ),
    "pull": Alias(_pull, "MODEL", "Download a model.", _SOME),
    "ls": _LIST,
    "list": _LIST,
    "show": Alias(
        _show,
        "MODEL [--system] [--parameters] [--modelfile]",
        "Describe a model.",
        _ONE,
        dict.fromkeys((*_SHOW_OPTIONS, *_UNSUPPORTED_SHOW_FLAGS), False),
    ),
    "stop": Alias(
        _stop_all,
        "[MODEL...]",
        "Unload models from all nodes, and keep their options. --all unloads all.",
        range(1 << 20),
    ),
    "rm": Alias(_remove_all, "MODEL...", "Unload models and delete their files.", _SOME),
    "create": Alias(
        _create,
        "NAME [-f MODELFILE]",
        "Create or replace a preset from a Modelfile. NAME may have a :TAG.",
        _ONE,
        dict.fromkeys(("--file", "-f", "--quantize", "-q"), True),
    ),
    "cp": Alias(_copy, "MODEL NAME", "Give a model a second name, as a preset.", range(2, 3)),
}
