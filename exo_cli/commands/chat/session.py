"""Run a chat turn: select and place the model, and stream its response."""

import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

from exo_cli.api import (
    PRODUCT,
    AnswerFormat,
    AnswerWriter,
    BadStateError,
    ExoError,
    Host,
    NotFoundError,
    UsageError,
    WaitTimeoutError,
    chat_options,
    find_preset,
)
from exo_cli.cmdutil.chat_store import SavedChat, fit_usage
from exo_cli.cmdutil.transcript import is_transcript
from exo_cli.commands.chat.images import find_image_paths
from exo_cli.config.input_files import read_image
from exo_cli.config.prompt_templates import fill_template
from exo_cli.config.short_schemas import add_instruction, list_labels, parse_label
from exo_cli.engine.client import Client, consume_stream
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.limits import MAX_INPUT_IMAGES, MAX_REQUEST_BYTES
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import ensure_dir
from exo_cli.schemas.documents import TokenCounts
from exo_cli.ui import views


@dataclass(slots=True)
class Conversation:
    """The message history and request settings of a chat.

    `requested_model` is the name the user gave, which can be used to place the model again. `request_options` holds the
    other request parameters, such as tools, reasoning and the JSON schema. `unanswered_prompt` is the last prompt if
    its response failed or never started; it stays out of the history unless retried with /again. Requests leave out the
    first `n_omitted` messages of the `dialogue`. `writer` has the current turn's response so far. `initial_snapshot`
    has what the command line and the config have set. `new_name` is given at the next save. `on_answer` receives a
    usable answer before its output ends, and returns the ID under which it is saved. `defaults` has the settings from
    the config, which a preset overrides, except for the `chosen_keys` that a session or a saved chat has set.
    `preset` is what the model's name stood for at the last request. Its template and schema apply unless `template` and
    `request_options` have their own. `usage` has the token counts of each answer, and `turn_usage` those of a response
    that has just finished.
    """

    model: str | None
    sampling: JsonObject
    stop: list[str]
    timeout_seconds: float | None
    format: AnswerFormat
    stats: bool
    auto_place: bool
    messages: list[JsonObject] = field(default_factory=list[JsonObject])
    unanswered_prompt: JsonObject | None = None
    requested_model: str | None = None
    request_options: JsonObject = field(default_factory=dict[str, object])
    template: str | None = None
    preset: JsonObject = field(default_factory=dict[str, object])
    served_model: str | None = None
    raw: bool = False
    pending_images: list[JsonObject] = field(default_factory=list[JsonObject])
    pending_files: list[str] = field(default_factory=list[str])
    skipped_files: list[JsonObject] = field(default_factory=list[JsonObject])
    shows_reasoning: bool = True
    keep_alive_seconds: int | None = None
    last_warning: str | None = None
    initial_snapshot: JsonObject = field(default_factory=dict[str, object])
    defaults: JsonObject = field(default_factory=dict[str, object])
    chosen_keys: set[str] = field(default_factory=set[str])
    saved: SavedChat | None = None
    new_name: str | None = None
    on_answer: Callable[[str], int | None] | None = None
    n_omitted: int = 0
    writer: AnswerWriter | None = None
    usage: list[TokenCounts | None] = field(default_factory=list[TokenCounts | None])
    turn_usage: TokenCounts | None = None
    _deadline: float | None = None
    _unfilled_prompt: JsonObject | None = None

    @property
    def system_messages(self) -> list[JsonObject]:
        return [message for message in self.messages if message["role"] == "system"]

    @property
    def dialogue(self) -> list[JsonObject]:
        return [message for message in self.messages if message["role"] != "system"]

    @property
    def has_images(self) -> bool:
        return bool(self.pending_images) or any(message.get("images") for message in self.messages)

    @property
    def system_prompt(self) -> str:
        return "\n".join(str(message["content"]) for message in self.system_messages)

    @property
    def request_params(self) -> JsonObject:
        """The `request_options`, with the preset's labels or schema."""
        if "json_schema" in self.chosen_keys:
            return self.request_options
        return chat_options.add_preset_schema(self.request_options, self.preset)

    def start_over(self, messages: list[JsonObject]) -> None:
        """Replace the messages with those of another conversation, which leaves the saved one as it is."""
        self.messages = list(messages)
        self.usage = []
        self.saved = None
        self.unanswered_prompt = None
        self.n_omitted = 0

    def keep_partial_answer(self) -> bool:
        """End an interrupted turn with its answer so far. Return False if the model had not accepted the prompt."""
        if self.writer is None or not self.writer.metadata:
            return False
        # Some chat templates refuse an empty answer, or two prompts in a row.
        self.add_answer(self.writer.text.rstrip() or "[interrupted]")
        return True

    def add_answer(self, text: str) -> None:
        """End the current turn. Its token counts replace those of any answer that was in its place."""
        self.usage = [*fit_usage(self.usage, self.messages), self.turn_usage]
        self.messages.append({"role": "assistant", "content": text})

    def remove_last_turn(self) -> JsonObject | None:
        """Remove the last prompt and its answer, if it has one. Return the prompt, or None if there is none."""
        if prompt := self.unanswered_prompt:
            self.unanswered_prompt = None
            return prompt
        dialogue = self.dialogue
        starts = [index for index, message in enumerate(dialogue) if message["role"] == "user"]
        if not starts:
            return None
        self.messages = self.system_messages + dialogue[: starts[-1]]
        if self.n_omitted >= starts[-1]:  # The removed prompt may be what left no room for the others.
            self.n_omitted = 0
        return dialogue[starts[-1]]

    def add_prompt(self, text: str) -> None:
        images = self.pending_images
        self.pending_images = []
        text = "\n\n".join([text, *self.pending_files])
        self.pending_files = []
        message: JsonObject = {"role": "user", "content": text}
        if images:
            message["images"] = images
        self.messages.append(message)
        self._unfilled_prompt = message

    def apply_template(self) -> None:
        """Put a new prompt into the template, once. Raises BadDataError if it does not fit."""
        template = self.preset.get("prompt_template") if self.template is None else self.template
        prompt = self.messages[-1]
        if template and prompt is self._unfilled_prompt:
            prompt["content"] = fill_template(template, prompt["content"])
            self._unfilled_prompt = None

    def set_system_prompt(self, text: str) -> None:
        self.messages = [{"role": "system", "content": text}, *self.dialogue]

    def set_setting(self, key: str, value: Any) -> None:
        """Set the system prompt, the template, the stop sequences, or a sampling or request option. None unsets it."""
        options = self.sampling if key in chat_options.SAMPLING_OPTIONS else self.request_options
        if key == "system" and value:
            self.set_system_prompt(value)
        elif key == "system":
            self.messages = self.dialogue
        elif key == "prompt_template":
            self.template = value
        elif key == "stop":
            self.stop = value or []
        elif value is None:
            options.pop(key, None)
        else:
            options[key] = value

    def choose_setting(self, key: str, value: Any) -> None:
        """Set a setting so that neither a preset nor the config overrides it."""
        self.chosen_keys.add(key)
        self.set_setting(key, value)

    def start_turn(self) -> None:
        """Start the timeout for one turn, which includes placing the model."""
        self.writer = None
        self.turn_usage = None
        self._deadline = None if self.timeout_seconds is None else time.monotonic() + self.timeout_seconds

    @property
    def remaining_seconds(self) -> float | None:
        """Time until the turn's deadline, rounded to 0.1 s, or None if there is no timeout."""
        return None if self._deadline is None else max(0.0, round(self._deadline - time.monotonic(), 1))


DEFAULT_MODEL = "smollm2"
"""A small model that is downloaded on first use."""
_NO_MODEL_CODES = frozenset({"no_instance", "several_models"})
_MAX_MODEL_NAME_BYTES = 4096
_MAX_MESSAGES_BYTES = MAX_REQUEST_BYTES - (1 << 20)
"""This leaves room for a request's other fields."""


def choose_model(host: Host, client: Client, conversation: Conversation) -> None:
    """Let the user choose a model if none is named. On an on-demand node without a model, name the default one."""
    if not conversation.auto_place or conversation.model is not None:
        return
    purpose = "vision" if conversation.has_images else "chat"
    if choice := host.offer_model(client, purpose, load_last_model(host)):
        conversation.requested_model = conversation.model = choice.name
        conversation.start_turn()  # Restart the --timeout clock, so that the time spent choosing does not count.
    elif "on_demand" in client.hello:
        placed = [item for item in client.list_default_instances() if "completion" in item["capabilities"]]
        if not placed:  # Without a name, the node would choose a leftover.
            conversation.requested_model = conversation.model = load_last_model(host) or DEFAULT_MODEL


def apply_defaults(host: Host, client: Client | None, conversation: Conversation) -> None:
    """Look up the model's preset. Use the config's defaults for what it leaves open, and unset the others."""
    keys = conversation.defaults.keys() - conversation.chosen_keys
    if client is None and not keys:  # Without a node, the lookup is slow. The next request repeats it.
        return
    conversation.preset = find_preset(host, conversation.model, client)
    preset_keys = chat_options.list_preset_keys(conversation.preset)
    for key in keys:
        conversation.set_setting(key, None if key in preset_keys else conversation.defaults[key])


def require_model(host: Host, client: Client, conversation: Conversation) -> rpc.Instance:
    """Return an instance of the conversation's model: by default the only placed one, or else the last used one.

    Raises:
        ExoError: the model is ambiguous, unknown, cannot be placed or cannot chat.
    """
    try:
        return _ensure_model(host, client, conversation, conversation.model)
    except ExoError as rejection:
        default_model = load_last_model(host) or (DEFAULT_MODEL if rejection.code == "no_instance" else None)
        if conversation.model or rejection.code not in _NO_MODEL_CODES or default_model is None:
            raise
    return _ensure_model(host, client, conversation, default_model)


def _ensure_model(
    host: Host, client: Client, conversation: Conversation, model: str | None, *, overcommit: bool = False
) -> rpc.Instance:
    """Have the node find or load `model`, and make the conversation use it. Wait until a new instance is ready."""
    params = rpc.EnsureParams(
        model=model,
        capability="vision" if conversation.has_images else "completion",
        place=conversation.auto_place,
        overcommit=overcommit,
        keep_alive_seconds=conversation.keep_alive_seconds,
        timeout_seconds=conversation.remaining_seconds,
    )
    try:
        instance = host.ensure(client, params)
    except ExoError as error:
        if error.code == "no_instance" and model:  # Only with --no-place.
            raise NotFoundError(f"{model} is not placed", f"exo place {quote(model)}", code=error.code) from None
        if not host.offer_overcommit(error):
            raise _suggest_other_command(error, model) from None
        conversation.start_turn()  # The time spent answering does not count against --timeout.
        return _ensure_model(host, client, conversation, model, overcommit=True)
    if model != conversation.model:
        conversation.requested_model = conversation.model = model
    if instance.get("changed") == "unchanged":
        return instance
    # Requests name the full model ID. If `model` is a preset (a model with default settings), they name the preset.
    conversation.model = str(instance.get("preset") or instance["model"])
    if instance.get("status") != "ready":
        host.wait_until_ready(client, instance, conversation.remaining_seconds)
    return instance


def attach_named_images(host: Host, client: Client, conversation: Conversation, text: str) -> None:
    """Attach the image files that `text` names to the last message. `text` must be typed by the user, never piped."""
    message = conversation.messages[-1]
    attached_images = cast("list[JsonObject]", message.get("images", []))
    new_images = {path: image for path, image in _read_named_images(host, text).items() if image not in attached_images}
    if not new_images:
        return
    if not attached_images:  # Otherwise the request needs a vision model anyway.
        instance = require_model(host, client, conversation)
        if "vision" not in instance.get("capabilities", ()):
            model = conversation.requested_model or "the model"
            host.console.warning(f"{model} cannot see images; only the name of {', '.join(new_images)} is sent")
            return
    message["images"] = [*attached_images, *new_images.values()]
    for path in new_images:
        host.console.info(f"attached {path}")


def _read_named_images(host: Host, text: str) -> dict[str, JsonObject]:
    """Read the image files whose paths appear in `text`. Skip an unreadable image with a warning."""
    images_by_path = dict[str, JsonObject]()
    for path in find_image_paths(text):
        try:
            # Error messages start with `option`, so the line that is printed below starts with "warning:".
            images_by_path[path] = read_image(path, option="warning")
        except ExoError as error:
            host.console.note(f"{error.message}; only its name is sent")
    return images_by_path


def _suggest_other_command(error: ExoError, model: str | None) -> ExoError:
    """Return `error` with hints for a wrong `model`: a misspelling, a saved chat, or an embedding or image model."""
    if suggestions := cast("list[str]", error.details.get("suggestions")):
        error.hints = tuple(f"exo chat -m {quote(name)}" for name in suggestions)
    if not model:
        return error
    if is_transcript(model):  # Ollama users expect /save to have created a model.
        error.message = f"{model} is a saved conversation, not a model"
        error.hints = (Hint.advice(f"start a session with exo chat, and type /load {quote(model)}"),)
    capabilities = cast("list[str]", error.details.get("capabilities") or [])
    if "completion" in capabilities:
        return error
    if "embedding" in capabilities:
        error.hints = (f"exo embed -m {quote(model)} TEXT", *error.hints)
    if "image" in capabilities:
        error.hints = (f"exo image -m {quote(model)} TEXT", *error.hints)
    return error


def _last_model_path(host: Host) -> Path:
    return host.paths.state / "last-model"


def load_last_model(host: Host) -> str | None:
    """Read the last used model from the state directory, or return None if it is missing or unreadable."""
    with suppress(OSError, UnicodeDecodeError), _last_model_path(host).open("rb") as file:
        return file.read(_MAX_MODEL_NAME_BYTES).decode().strip() or None
    return None


def save_last_model(host: Host, model: str) -> None:
    """Save the model as the default for the next chat, ignoring write errors."""
    if load_last_model(host) != model:
        with suppress(OSError, ExoError):
            ensure_dir(host.paths.state)
            _last_model_path(host).write_text(f"{model}\n")


def stream_response(host: Host, client: Client, conversation: Conversation) -> str:
    """Stream one response to the console and return its text, placing the model first if needed.

    If the response fails, its partial output remains and ends with a newline.
    """
    try:
        return _stream_response_once(host, client, conversation, may_place=False)
    except ExoError as rejection:
        if rejection.code not in _NO_MODEL_CODES or rejection.details.get("begun"):
            raise
    require_model(host, client, conversation)  # A request could place it too, but without notes, prompts or bars.
    return _stream_response_once(host, client, conversation, may_place=conversation.auto_place)


def _select_messages(host: Host, conversation: Conversation) -> list[JsonObject]:
    """Return the messages to send. Only the node can fit them to the context, but they must first fit a request."""
    dialogue = conversation.dialogue
    start = conversation.n_omitted
    while True:
        messages = conversation.system_messages + dialogue[start:] if start else conversation.messages
        n_images = sum(len(message.get("images", ())) for message in messages)
        if n_images <= MAX_INPUT_IMAGES and len(json.dumps(messages)) <= _MAX_MESSAGES_BYTES:
            _omit_messages(host, conversation, start, "the request is too large")
            return messages
        cuts = [index for index in range(start + 1, len(dialogue)) if dialogue[index]["role"] == "user"]
        if not cuts:  # The prompt alone is too large. If the node refuses it, the next one keeps its history.
            if start > conversation.n_omitted:
                host.console.note("the prompt is too large to be sent with the earlier messages")
            return messages
        start = cuts[len(cuts) // 4]


def _omit_messages(host: Host, conversation: Conversation, count: int, reason: str) -> None:
    """Leave the oldest messages out of later requests too, so that the node need not search for the cut again."""
    if count > conversation.n_omitted:
        conversation.n_omitted = count
        host.console.note(f"{reason}: the model no longer sees the first {format_count(count, 'message')}")


def _stream_response_once(host: Host, client: Client, conversation: Conversation, *, may_place: bool) -> str:
    """Send the chat request, print the response as it streams, and return its text."""
    apply_defaults(host, client, conversation)
    conversation.apply_template()
    params = conversation.request_params
    remaining_seconds = conversation.remaining_seconds
    truncation: JsonObject = {"truncate": True} if len(conversation.dialogue) > 1 else {}
    stream = client.stream(
        rpc.chat(
            model=conversation.model,
            messages=add_instruction(_select_messages(host, conversation), params),
            sampling=conversation.sampling,
            stop=conversation.stop,
            timeout_seconds=remaining_seconds,
            place=may_place,
            client=PRODUCT,
            user_id=f"session {os.getsid(0)}",  # Fair scheduling treats all commands of a terminal as one user.
            report_progress=host.console.can_redraw or None,
            **params,
            **truncation,
        ),
        deadline_seconds=remaining_seconds,
    )
    is_markdown = not conversation.raw and "json_schema" not in params
    writer = AnswerWriter(
        host.console, conversation.format, markdown=is_markdown, shows_reasoning=conversation.shows_reasoning
    )
    conversation.writer = writer
    labels = list_labels(params)
    label_chunks = list[rpc.GenerationEvent]()

    def handle_event(event: rpc.GenerationEvent) -> None:
        if labels and event.get("type") == "chunk":  # A label arrives as a JSON string, and is printed without quotes.
            label_chunks.append(event)
        else:
            _handle_event(host, writer, conversation, event)

    try:
        result = consume_stream(stream, handle_event)
        if labels and result["item"].get("finish_reason") != "length":
            label = parse_label("".join(chunk["text"] for chunk in label_chunks), labels)
            writer.update_progress()
            writer.write_text(label, [logprob for chunk in label_chunks for logprob in chunk.get("logprobs") or ()])
    except ExoError as error:
        user_error = _to_user_error(error, conversation)
        user_error.details["begun"] = writer.has_output  # A partly printed response must not be retried.
        raise user_error from None
    finally:
        host.console.end_progress()
        writer.end()
    _finish_response(host, client, conversation, writer, result["item"])
    return writer.text


def _finish_response(
    host: Host, client: Client, conversation: Conversation, writer: AnswerWriter, generation: rpc.Generation
) -> None:
    """End the output, apply the keep-alive, and report any new warning, truncation and statistics.

    Raises BadStateError if the response is unusable.
    """
    if n_dropped := generation.pop("dropped_messages", 0):
        n_omitted = len(conversation.dialogue) - generation.pop("kept_messages")
        _omit_messages(host, conversation, n_omitted, "the context is full")
    if conversation.n_omitted or n_dropped:
        generation["dropped_messages"] = conversation.n_omitted or n_dropped
    is_cut = generation.get("finish_reason") == "length"
    is_empty = generation.get("is_empty")
    is_unusable = is_empty or (is_cut and _explain_unusable_truncation(generation, writer, conversation))
    usage = generation["usage"]
    conversation.turn_usage = TokenCounts(
        prompt_tokens=usage.get("prompt_tokens", 0),
        cached_tokens=usage.get("cached_tokens", 0),
        tokens=usage.get("tokens", 0),
    )
    conversation_id = None
    if conversation.on_answer and not is_unusable:
        conversation_id = conversation.on_answer(writer.text)
    writer.finish(generation, conversation_id, conversation.skipped_files)
    conversation.skipped_files = []
    warning = usage.get("warning")
    if warning and warning != conversation.last_warning and not is_empty:
        conversation.last_warning = warning
        host.console.warning(warning)
    if conversation.keep_alive_seconds is not None:
        set_keep_alive(host, client, generation["instance_id"], conversation.keep_alive_seconds)
    try:
        if is_cut:
            _report_truncation(host, generation, writer, conversation)
        if is_empty:
            hints = ["exo chat --no-think"] if writer.reasoning else []
            advice = Hint.advice("ask again, or reword the prompt")
            raise BadStateError(str(warning), *hints, advice, code="no_answer", details={"begun": True})
    finally:  # Print the statistics even if the response is unusable.
        if conversation.stats:
            host.console.info(views.format_chat_stats(generation))


def set_keep_alive(host: Host, client: Client, instance_id: str, seconds: int) -> None:
    """Change an instance's idle timeout, unless it has been deleted meanwhile."""
    with suppress(NotFoundError):
        client.call(rpc.set_keep_alive(instance_id=instance_id, keep_alive_seconds=seconds, **host.command_metadata()))


def _to_user_error(error: ExoError, conversation: Conversation) -> ExoError:
    """Reword a node's error in terms of the options of `exo chat`, and add hints."""
    error = _to_option_error(error, conversation)
    error = _suggest_other_command(error, conversation.model)
    if isinstance(error, WaitTimeoutError) and conversation.timeout_seconds is not None:
        message = f"response timed out after {conversation.timeout_seconds:g} s (including model loading)"
        longer_timeout = 2 * conversation.timeout_seconds or 60  # Doubling would not help a timeout of 0.
        return WaitTimeoutError(message, f"exo chat --timeout {longer_timeout:g}")
    return error


def _to_option_error(error: ExoError, conversation: Conversation) -> ExoError:
    """Rewrite a validation error such as "json_schema.type: ..." as "--json-schema: ...". Return others as is."""
    field_path, _, reason = error.message.partition(": ")
    option, _, _ = field_path.partition(".")
    is_chat_option = option == "stop" or option in conversation.request_params
    if is_chat_option and isinstance(error, UsageError) and not error.hints:
        return UsageError(f"--{option.replace('_', '-')}: {reason}", "exo chat --help", code=error.code)
    return error


def _report_truncation(host: Host, item: rpc.Generation, writer: AnswerWriter, conversation: Conversation) -> None:
    """Print what cut a response off, or raise BadStateError if that makes the response unusable."""
    tokens = item["usage"].get("tokens", 0)
    reached_option_limit = tokens == conversation.sampling.get("max_tokens")
    reached_preset_limit = tokens == writer.metadata.get("max_tokens")
    if item.get("cut_by") == "loop":
        limit = "loop"
        cause = "a repetition loop"
        hint = "exo chat --repetition-penalty 1.1"
    elif reached_option_limit or reached_preset_limit:
        limit = "max_tokens"
        cause = "--max-tokens" if reached_option_limit else "the preset's max_tokens"
        hint = f"exo chat --max-tokens {max(4 * tokens, 1024)}"
    else:
        limit = "context"
        cause = "the context is full"
        context_tokens = item["usage"].get("prompt_tokens", 0) + tokens
        hint = f"exo place {quote(conversation.served_model or 'MODEL')} --context {2 * context_tokens}"
    notice = f"stopped at {tokens} tokens ({cause})"
    if problem := _explain_unusable_truncation(item, writer, conversation):
        hints = [hint, "exo chat --no-think"] if writer.reasoning else [hint]
        details: dict[str, object] = {"limit": limit, "tokens": tokens, "begun": True}
        raise BadStateError(f"{problem}: {notice}", *hints, code="truncated", details=details)
    host.console.info(notice)


def _explain_unusable_truncation(item: rpc.Generation, writer: AnswerWriter, conversation: Conversation) -> str | None:
    if not writer.text and not writer.calls:
        return "no answer"
    if item.get("cut_by") == "loop":
        return "incomplete answer"
    if "json_schema" in conversation.request_params:
        return "incomplete JSON"
    if "tools" in conversation.request_options:  # A call that is cut off arrives as text.
        return "a tool call may be incomplete"
    return None


_MIN_PREFILL_PROGRESS_TOKENS = 256
"""Below this, a progress bar would only flash."""


def _show_prefill(host: Host, event: rpc.GenerationEvent) -> None:
    """Show a progress bar for the prompt tokens that were not in the prefix cache, if there are enough of them."""
    done = event.get("prefilled_tokens", 0)
    total = event.get("prompt_tokens", 0)
    cached = event.get("cached_tokens", 0)
    if total - cached >= _MIN_PREFILL_PROGRESS_TOKENS:
        line = f"prefilling {done}/{total} tokens" + (f" ({cached} cached)" if cached else "")
        host.console.progress(line, completed=done - cached, total=total - cached)


def _remember_model(host: Host, conversation: Conversation, served_model: str | None) -> None:
    """Record which model responds, and save the user's name for it as the default for the next chat."""
    conversation.served_model = served_model
    name = conversation.requested_model
    is_task = any(conversation.preset.get(key) for key in chat_options.TASK_KEYS)  # It suits no other prompt.
    if not name or is_task or name.startswith("i-"):  # An instance ID (i-...) is useless after its deletion.
        name = str(served_model)
    save_last_model(host, name)


def _handle_event(host: Host, writer: AnswerWriter, conversation: Conversation, event: rpc.GenerationEvent) -> None:
    if event.get("type") in {"chunk", "reasoning", "call"}:
        writer.update_progress()
    match event.get("type"):
        case "waiting":
            writer.pause()
            host.console.progress(str(event.get("text", "")))
        case "started" if writer.has_output:  # The request migrated. Keep the metadata, so chunks keep their ID.
            host.console.end_progress()
        case "started":
            host.console.end_progress()
            if event.get("warning"):
                host.console.info(views.format_model_warning(event))
            writer.metadata = event
            _remember_model(host, conversation, event.get("model"))
        case "prefill" if not writer.has_output:
            _show_prefill(host, event)
        case "chunk":
            writer.write_text(str(event.get("text", "")), event.get("logprobs"))
        case "reasoning":
            writer.write_reasoning(str(event.get("text", "")), event.get("logprobs"))
        case "call":
            writer.write_tool_call(event)
        case _:
            pass
