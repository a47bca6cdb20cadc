"""Run a chat turn: select and place the model, and stream its response."""

import os
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import cast

from exo_cli.api import (
    PRODUCT,
    AnswerFormat,
    AnswerWriter,
    BadStateError,
    ExoError,
    Host,
    InfeasibleError,
    NotFoundError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.commands.chat.images import find_image_paths, read_image
from exo_cli.commands.chat.transcript import is_transcript
from exo_cli.engine.client import Client, consume_stream
from exo_cli.engine.client.placement import call_place
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import ensure_dir
from exo_cli.ui import views


@dataclass(slots=True)
class Conversation:
    """The message history and request settings of a chat.

    `requested_model` is the name the user gave, which can be used to place the model again. `request_options` holds the
    other request parameters, such as tools, reasoning and the JSON schema. `unanswered_prompt` is the last prompt if
    its response failed or was canceled; it stays out of the history unless retried with /again.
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
    served_model: str | None = None
    raw: bool = False
    pending_images: list[JsonObject] = field(default_factory=list[JsonObject])
    pending_files: list[str] = field(default_factory=list[str])
    shows_reasoning: bool = True
    keep_alive_seconds: int | None = None
    last_warning: str | None = None
    _deadline: float | None = None

    @property
    def has_images(self) -> bool:
        return bool(self.pending_images) or any(message.get("images") for message in self.messages)

    @property
    def system_prompt(self) -> str:
        return "\n".join(str(message["content"]) for message in self.messages if message["role"] == "system")

    def add_prompt(self, text: str) -> None:
        """Append a user message, and move the pending files and images into it."""
        images = self.pending_images
        self.pending_images = []
        text = "\n\n".join([text, *self.pending_files])
        self.pending_files = []
        message: JsonObject = {"role": "user", "content": text}
        if images:
            message["images"] = images
        self.messages.append(message)

    def set_system_prompt(self, text: str) -> None:
        rest = [message for message in self.messages if message["role"] != "system"]
        self.messages = [{"role": "system", "content": text}, *rest]

    def start_turn(self) -> None:
        """Start the timeout for one turn, which includes placing the model."""
        self._deadline = None if self.timeout_seconds is None else time.monotonic() + self.timeout_seconds

    @property
    def remaining_seconds(self) -> float | None:
        """Time until the turn's deadline, rounded to 0.1 s, or None if there is no timeout."""
        return None if self._deadline is None else max(0.0, round(self._deadline - time.monotonic(), 1))


DEFAULT_MODEL = "smollm2"
"""A small model that is downloaded on first use."""
PLACEMENT_RETRY_SECONDS = 1.0
_MAX_MODEL_NAME_BYTES = 4096


def preload_model(host: Host, client: Client, conversation: Conversation) -> None:
    """Prepare the model before the first request, unless --no-place was given.

    If no model is named, the user may be asked to choose one. A temporary (solo) node also loads the model now; any
    other node is left alone.
    """
    if conversation.model is None and conversation.auto_place:
        purpose = "vision" if conversation.has_images else "chat"
        if choice := host.offer_model(client, purpose, load_last_model(host)):
            conversation.requested_model = conversation.model = choice.name
            conversation.start_turn()
    if not client.hello.get("solo") or not conversation.auto_place:
        return
    instances = client.call(rpc.instances()).get("items") or []
    instances = [item for item in instances if _can_chat(item)]
    if conversation.model is None and instances:
        _wait_ready(host, client, conversation, instances[0])
    else:
        _place_and_wait(host, client, conversation, conversation.model or load_last_model(host) or DEFAULT_MODEL)


def require_model(host: Host, client: Client, conversation: Conversation) -> list[rpc.Instance]:
    """Return the instances that would serve the conversation, preferring ready ones. Place its model if there is none.

    If the conversation names no model and several are placed, switch it to the last used model, or return [] if no
    model was used before.

    Raises:
        ExoError: the model is unknown, cannot be placed or cannot chat.
    """
    if instances := _find_instances(client, conversation.model):
        ready = [instance for instance in instances if instance.get("status") == "ready"]
        instances = ready or instances
        if conversation.model is not None:
            return instances
        placed_models = {instance.get("model") for instance in instances}
        if len(placed_models) == 1:
            return instances
        if (last_model := load_last_model(host)) is None:
            return []  # The node will reject the request as ambiguous.
        conversation.requested_model = conversation.model = last_model
        return require_model(host, client, conversation)
    model = conversation.model or load_last_model(host) or DEFAULT_MODEL
    if not conversation.auto_place:
        raise NotFoundError(f"{model} is not placed", f"exo place {quote(model)}", code="no_instance")
    _place_and_wait(host, client, conversation, model)
    return _find_instances(client, conversation.model)


def _find_instances(client: Client, model: str | None) -> list[rpc.Instance]:
    """Return the instances that can chat and that match `model`, or all that can chat if it is None."""
    reply = client.call(rpc.instances(model=model))
    chat_instances = [item for item in reply["items"] if _can_chat(item)]
    if model is None:
        return chat_instances
    matching_ids = reply.get("matches", ())
    return [item for item in chat_instances if item["instance_id"] in matching_ids or model in _list_names(item)]


def _can_chat(instance: rpc.Instance) -> bool:
    """Return whether an instance generates text. One that lists no capabilities is assumed to."""
    return "completion" in instance.get("capabilities", ["completion"])


def _list_names(item: rpc.Instance) -> list[str | None]:
    return [item.get("model"), *item.get("presets", ())]


def attach_named_images(host: Host, client: Client, conversation: Conversation, text: str) -> None:
    """Attach the image files whose paths appear in `text` to the last message.

    If a file is unreadable or the model has no vision, warn instead. `text` must be typed by the user, never piped.
    """
    images = dict[str, JsonObject]()
    for path in find_image_paths(text):
        try:
            images[path] = read_image(path, "warning")
        except ExoError as error:
            host.console.info(f"{error.message}; only its name is sent")
    message = conversation.messages[-1]
    attached = cast("list[JsonObject]", message.get("images", []))
    images = {path: image for path, image in images.items() if image not in attached}
    if not images:
        return
    # If the message already has images, the request needs a vision model anyway, so skip the check.
    instances = [] if attached else require_model(host, client, conversation)
    if attached or any("vision" in instance.get("capabilities", ()) for instance in instances):
        message["images"] = [*attached, *images.values()]
        for path in images:
            host.console.info(f"attached {path}")
    else:
        model = conversation.requested_model or "the model"
        host.console.info(f"warning: {model} cannot see images; only the name of {', '.join(images)} is sent")


def recover_from_rejection(host: Host, client: Client, conversation: Conversation, rejection: ExoError) -> None:
    """Fix the cause of a rejected request so that it can be retried, or re-raise the rejection.

    If several models could serve it (`several_models`), select the last used one. If none can (`no_instance`), place
    the named, last used or default model, or raise NotFoundError if placement is disabled.
    """
    model = conversation.model or load_last_model(host)
    if model is None and rejection.code == "no_instance":
        model = DEFAULT_MODEL
    if rejection.code not in {"no_instance", "several_models"} or model is None:
        raise rejection
    conversation.requested_model = model
    if rejection.code == "several_models":
        conversation.model = model
    elif conversation.auto_place:
        _place_and_wait(host, client, conversation, model)
    else:
        raise NotFoundError(f"{model} is not placed", f"exo place {quote(model)}", code=rejection.code)


def _place_and_wait(host: Host, client: Client, conversation: Conversation, model: str) -> None:
    """Place a model, make it the conversation's, report the placement and wait until it is ready."""
    instance = _request_placement(host, client, conversation, model)
    conversation.requested_model = model
    conversation.model = str(instance.get("preset") or instance["model"])
    for instance_id in instance.get("evicted") or ():
        host.console.info(f"evicting idle instance {instance_id}")
    for line in views.format_hardware_warnings(instance):
        host.console.info(line)
    if instance.get("context_tokens"):
        host.console.info(views.format_placement(host.with_names(instance)))
    _wait_ready(host, client, conversation, instance)


def _request_placement(host: Host, client: Client, conversation: Conversation, model: str) -> rpc.Instance:
    """Place the model and return its instance, retrying while busy models hold the memory it needs."""
    while True:
        try:
            capability = "vision" if conversation.has_images else "completion"
            # `again` makes the keep-alive default to that of the model's previous instance.
            request = rpc.place(model=model, evict=True, again=True, capability=capability, **host.command_metadata())
            # "Unload when idle" is left out here, and set after the response instead.
            if conversation.keep_alive_seconds not in {None, rpc.UNLOAD_WHEN_IDLE_SECONDS}:
                request.params["keep_alive_seconds"] = conversation.keep_alive_seconds
            item = call_place(client, request, host.console.info)["item"]
        except (UsageError, NotFoundError) as error:
            raise _suggest_other_command(error, model) from None
        except InfeasibleError as rejection:
            busy_models = rejection.details.get("in_use")
            if not isinstance(busy_models, list):
                raise
            names = ", ".join(map(str, cast("list[object]", busy_models)))
            if conversation.remaining_seconds == 0:
                message = (
                    f"could not place {model} within {conversation.timeout_seconds:g} s: memory is in use by {names}"
                )
                raise WaitTimeoutError(message, "exo runners", *rejection.hints) from None
            host.console.progress(f"waiting to place {model}: memory is in use by {names}")
            remaining_seconds = conversation.remaining_seconds
            if remaining_seconds is None:
                time.sleep(PLACEMENT_RETRY_SECONDS)
            else:
                time.sleep(min(PLACEMENT_RETRY_SECONDS, remaining_seconds))
        else:
            host.console.end_progress()
            return item


def _suggest_other_command(error: ExoError, model: str | None) -> ExoError:
    """Return `error` with hints for a wrong `model`: a misspelling, a saved chat, or an embedding or image model."""
    if suggestions := cast("list[str]", error.details.get("suggestions")):
        error.hints = tuple(f"exo chat -m {quote(name)}" for name in suggestions)
    if model and is_transcript(model):  # Ollama users expect /save to have created a model.
        error.message = f"{model} is a saved conversation, not a model"
        error.hints = (Hint.advice(f"start a session with exo chat, and type /load {quote(model)}"),)
    capabilities = cast("list[str]", error.details.get("capabilities") or [])
    for capability, command in (("embedding", "embed"), ("image", "image")):
        if model and capability in capabilities and "completion" not in capabilities:
            error.hints = (f"exo {command} -m {quote(model)} TEXT", *error.hints)
    return error


def _wait_ready(host: Host, client: Client, conversation: Conversation, item: rpc.Instance) -> None:
    if item.get("status") != "ready":
        host.wait_until_ready(client, item, conversation.remaining_seconds)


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


_MAX_ATTEMPTS = 4
"""Under contention, a newly placed model can be evicted before the request starts."""


def stream_response(host: Host, client: Client, conversation: Conversation) -> str:
    """Stream one response to the console and return its text, placing the model first if needed.

    If the response fails, its partial output remains and ends with a newline.
    """
    for _ in range(_MAX_ATTEMPTS - 1):
        try:
            return _stream_response_once(host, client, conversation)
        except ExoError as error:
            if error.details.get("begun"):  # Part of the response is already printed.
                raise
            recover_from_rejection(host, client, conversation, error)
    return _stream_response_once(host, client, conversation)


def _stream_response_once(host: Host, client: Client, conversation: Conversation) -> str:
    """Send the chat request, print the response as it streams, and return its text.

    An error's `details["begun"]` says whether part of the response was printed, which rules out a retry.
    """
    remaining_seconds = conversation.remaining_seconds
    stream = client.stream(
        rpc.chat(
            model=conversation.model,
            messages=conversation.messages,
            sampling=conversation.sampling,
            stop=conversation.stop,
            timeout_seconds=remaining_seconds,
            client=PRODUCT,
            user_id=f"session {os.getsid(0)}",  # Fair scheduling treats all commands of a terminal as one user.
            report_progress=host.console.can_redraw or None,
            **conversation.request_options,
        ),
        deadline_seconds=remaining_seconds,
    )
    is_markdown = not conversation.raw and "json_schema" not in conversation.request_options
    writer = AnswerWriter(
        host.console, conversation.format, markdown=is_markdown, shows_reasoning=conversation.shows_reasoning
    )
    try:
        result = consume_stream(stream, partial(_handle_event, host, writer, conversation))
    except ExoError as error:
        error = _to_option_error(error, conversation)
        error = _suggest_other_command(error, conversation.model)
        if isinstance(error, WaitTimeoutError) and conversation.timeout_seconds is not None:
            longer_timeout = 2 * conversation.timeout_seconds or 60  # Doubling would not help a timeout of 0.
            error = WaitTimeoutError(
                f"response timed out after {conversation.timeout_seconds:g} s (including model loading)",
                f"exo chat --timeout {longer_timeout:g}",
            )
        error.details["begun"] = writer.has_output
        raise error from None
    finally:
        host.console.end_progress()
        writer.end()

    generation = result["item"]
    writer.finish(generation)
    warning = generation["usage"].get("warning")
    if warning and warning != conversation.last_warning:
        conversation.last_warning = warning
        host.console.info(f"warning: {warning}")
    if conversation.keep_alive_seconds is not None:
        set_keep_alive(host, client, generation["instance_id"], conversation.keep_alive_seconds)
    try:
        if generation.get("finish_reason") == "length":
            _report_truncation(host, generation, writer, conversation)
    finally:
        if conversation.stats:
            host.console.info(views.format_chat_stats(generation))
    return writer.text


def set_keep_alive(host: Host, client: Client, instance_id: str, seconds: int) -> None:
    """Change an instance's idle timeout, unless it has been deleted meanwhile."""
    with suppress(NotFoundError):
        client.call(rpc.set_keep_alive(instance_id=instance_id, keep_alive_seconds=seconds, **host.command_metadata()))


def _to_option_error(error: ExoError, conversation: Conversation) -> ExoError:
    """Rewrite a node's "FIELD: problem" validation error to name the command-line option. Return others as is."""
    field, _, reason = error.message.partition(": ")
    name = field.partition(".")[0]
    is_chat_option = name in {"stop", *conversation.request_options}
    if not isinstance(error, UsageError) or error.hints or not is_chat_option:
        return error
    return UsageError(f"--{name.replace('_', '-')}: {reason}", "exo chat --help", code=error.code)


def _report_truncation(host: Host, item: rpc.Generation, writer: AnswerWriter, conversation: Conversation) -> None:
    """Print which token limit cut a response off, or raise BadStateError if that makes the response unusable.

    It is unusable if it has no answer, or if JSON or a tool call may be incomplete.
    """
    usage = item["usage"]
    options = conversation.request_options
    tokens = usage.get("tokens", 0)
    limit = "max_tokens"
    hint = f"exo chat --max-tokens {max(4 * tokens, 1024)}"
    if tokens == conversation.sampling.get("max_tokens"):
        cause = "--max-tokens"
    elif tokens == writer.metadata.get("max_tokens"):
        cause = "the preset's max_tokens"
    else:
        limit = "context"
        cause = "the context is full"
        model = conversation.served_model or "MODEL"
        context_tokens = usage.get("prompt_tokens", 0) + tokens
        hint = f"exo place {quote(model)} --context {2 * context_tokens}"
    notice = f"stopped at {tokens} tokens ({cause})"

    if not writer.text and not writer.calls:
        problem = "no answer"
    elif "json_schema" in options:
        problem = "incomplete JSON"
    elif "tools" in options:  # A call that is cut off arrives as text.
        problem = "a tool call may be incomplete"
    else:
        host.console.info(notice)
        return
    hints = [hint, "exo chat --no-think"] if writer.reasoning else [hint]
    details: dict[str, object] = {"limit": limit, "tokens": tokens, "begun": True}
    raise BadStateError(f"{problem}: {notice}", *hints, code="truncated", details=details)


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


def _handle_event(host: Host, writer: AnswerWriter, conversation: Conversation, event: rpc.GenerationEvent) -> None:
    """Show one event of a response stream. When the response starts, also remember its model for the next chat."""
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
            conversation.served_model = event.get("model")
            model = conversation.requested_model
            if not model or model.startswith("i-"):  # An instance ID (i-...) is useless after its deletion.
                model = str(event.get("model"))
            save_last_model(host, model)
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
