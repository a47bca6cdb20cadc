"""Generation tasks, runner lifecycle tasks and request parameters.

Generation tasks (text, image, embedding) are logged with digests and counts, never with prompts. Lifecycle tasks
(create, download, connect, load, warm up, cancel, shut down) are planner actions; only upstream exo logs them.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Annotated, ClassVar, Literal, cast

from pydantic import Field

from exo_cli.engine.core.cache_misses import CacheMiss
from exo_cli.engine.core.chunks import GeneratedToken, LoopSection
from exo_cli.engine.core.fair_share import ClientId
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.images import ImageData, ImageSize, InputImage
from exo_cli.engine.core.lib.frozen import FrozenModel, SparseModel, is_none
from exo_cli.engine.core.lib.vectors import MAX_TASK_INPUTS
from exo_cli.engine.core.models.capabilities import Capability
from exo_cli.engine.core.observed_speeds import SpeedSample
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tools import ToolCall, ToolParams


class TaskStatus(StrEnum):
    """The status of a task. All but Pending and Running are terminal."""

    PENDING = "Pending"
    RUNNING = "Running"
    COMPLETE = "Complete"
    TIMED_OUT = "TimedOut"
    FAILED = "Failed"
    CANCELLED = "Cancelled"

    # `Enum.__hash__` is implemented in Python, and every task record needs a lookup by status.
    __hash__ = str.__hash__


ACTIVE_TASK_STATUSES = frozenset({TaskStatus.PENDING, TaskStatus.RUNNING})


MigrationCause = Literal["node_lost", "runner_failed", "instance_deleted"]


class Migration(FrozenModel):
    """The interrupted task that a new task continues, and its instance.

    `tokens` counts the output tokens carried over. `pause_seconds` runs from the last output to the new admission.
    """

    task_id: Identifier
    instance_id: Identifier
    cause: MigrationCause
    tokens: int = Field(ge=0)
    pause_seconds: float = Field(ge=0)
    attempt: int = Field(ge=1)


class RequestTiming(SparseModel):
    """Where a finished task's time went, in order, and the size of its prompt. Zeros are not stored.

    Attributes:
        load_seconds: The wait for a ready instance, which had to be placed, loaded or resumed.
        queue_seconds: From admission until the engine began the prompt.
        prefill_seconds: Until the first token, or the end of a task that generates none.
        decode_seconds: From the first token to the last.
        cached_tokens: The part of `prompt_tokens` that came from the prefix cache.
        cache_miss: Why more of it did not, although its conversation had computed those tokens before.
        measures_misses: Whether its engine reports what a miss is measured from. An adopted server does not.
        speed: How it compared with the prediction, if it ran alone and for long enough.
        loop: The section in which a repetition loop was ended.
    """

    load_seconds: float = 0.0
    queue_seconds: float = 0.0
    prefill_seconds: float = 0.0
    decode_seconds: float = 0.0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    cache_miss: CacheMiss | None = None
    measures_misses: bool = False
    speed: SpeedSample | None = None
    loop: LoopSection | None = None


MAX_PREDICTED_SECONDS = 1e6
_PredictedSeconds = Annotated[float, Field(ge=0, le=MAX_PREDICTED_SECONDS)]


MAX_TRANSFER_ERROR_CHARS = 500


class TransferResult(SparseModel):
    """The cached tokens that one replica has copied to another, and what stopped it, if anything."""

    tokens: int = 0
    size_bytes: int = 0
    error_message: str | None = Field(default=None, max_length=MAX_TRANSFER_ERROR_CHARS)


class PrefixTransfer(SparseModel):
    """The copy of a prefix from the instance `source_id`, before a task is admitted. Its times are predicted or real.

    Attributes:
        remote_prefill_seconds: The wait for the source to prefill the prompt first, if it does.
        seconds: The time of the copy itself.
        spared_seconds: The predicted time to prefill the same tokens instead.
        result: None in a prediction.
    """

    source_id: Identifier
    remote_prefill_seconds: _PredictedSeconds = 0.0
    seconds: _PredictedSeconds
    spared_seconds: _PredictedSeconds
    result: TransferResult | None = None

    @property
    def total_seconds(self) -> float:
        return self.remote_prefill_seconds + self.seconds


class ReplicaPrediction(SparseModel):
    """How long a request would take on a replica. Zeros are not stored.

    Attributes:
        n_requests: The requests that were running or waiting there.
        cached_tokens: An estimate of the prompt tokens that it held, or would hold after `transfer`.
        delay_seconds: The time that the request would add to the interactive requests there, in all.
        is_observed: Whether its rates came from recent requests.
    """

    instance_id: Identifier
    n_requests: int = 0
    cached_tokens: int = 0
    queue_seconds: _PredictedSeconds = 0.0
    prefill_seconds: _PredictedSeconds = 0.0
    decode_seconds: _PredictedSeconds = 0.0
    delay_seconds: _PredictedSeconds = 0.0
    is_observed: bool = False
    transfer: PrefixTransfer | None = None

    @property
    def transfer_seconds(self) -> float:
        return self.transfer.total_seconds if self.transfer else 0.0

    @property
    def seconds(self) -> float:
        return self.transfer_seconds + self.queue_seconds + self.prefill_seconds + self.decode_seconds

    @property
    def cost_seconds(self) -> float:
        return self.seconds + self.delay_seconds


class Routing(SparseModel):
    """Why a task went to its instance, and what that instance has cached since.

    Attributes:
        prefixes: Short digests of the system prompt and of all messages, under a secret key.
        predictions: One for each candidate if there was a choice, the chosen one first.
        n_excluded: The ready replicas that were no candidates, because of their nodes' health or capabilities.
        is_background: Whether the task gets only the slots that nobody else wants.
        follows_throughput: Whether the choice followed the rows that each replica had finished, not the predictions.
        transfer: How the transfer in the first prediction went.
    """

    prefixes: tuple[str, ...] = ()
    predictions: tuple[ReplicaPrediction, ...] = ()
    n_excluded: int = 0
    is_background: bool = False
    follows_throughput: bool = False
    transfer: PrefixTransfer | None = None


class _GenerationBase(SparseModel):
    task_id: Identifier
    instance_id: Identifier
    task_status: TaskStatus = TaskStatus.PENDING
    digest: str | None = None
    prompt_tokens: int | None = None
    tokens: int | None = None
    seconds: float | None = None
    finish_reason: str | None = None
    client: str | None = None
    sampling: Sampling | None = None
    error_message: str | None = None
    migration: Migration | None = None
    timing: RequestTiming | None = None
    routing: Routing | None = None
    is_runner_fault: bool = False

    @property
    def transfer(self) -> PrefixTransfer | None:
        return self.routing.transfer if self.routing else None


class TextGeneration(_GenerationBase):
    """A chat or completion task. `digest` is a hash of the prompt, which is sent point to point and never logged."""

    type: Literal["TextGeneration"] = "TextGeneration"


class ImageGeneration(_GenerationBase):
    """A task that generates images from a prompt."""

    type: Literal["ImageGeneration"] = "ImageGeneration"


class ImageEdits(_GenerationBase):
    """A task that edits an image according to a prompt."""

    type: Literal["ImageEdits"] = "ImageEdits"


class TextEmbedding(_GenerationBase):
    """A task that embeds texts, or scores them against a query."""

    type: Literal["TextEmbedding"] = "TextEmbedding"


class _LifecycleTask(FrozenModel):
    instance_id: Identifier
    task_id: Identifier | None = None
    task_status: TaskStatus = TaskStatus.PENDING


class CreateRunner(_LifecycleTask):
    """Start the child process of a runner."""

    type: Literal["CreateRunner"] = "CreateRunner"
    runner_id: Identifier | None = None


class DownloadModel(_LifecycleTask):
    """Download a model's files to this node."""

    type: Literal["DownloadModel"] = "DownloadModel"
    model_id: str = ""


class ConnectToGroup(_LifecycleTask):
    """Connect a runner to the other ranks of its instance."""

    type: Literal["ConnectToGroup"] = "ConnectToGroup"
    runner_id: Identifier | None = None


class LoadModel(_LifecycleTask):
    """Load the weights of a runner's shard."""

    type: Literal["LoadModel"] = "LoadModel"
    runner_id: Identifier | None = None


class StartWarmup(_LifecycleTask):
    """Run a warmup request."""

    type: Literal["StartWarmup"] = "StartWarmup"
    runner_id: Identifier | None = None


class CancelTask(_LifecycleTask):
    """Cancel a task on a runner."""

    type: Literal["CancelTask"] = "CancelTask"
    cancelled_task_id: Identifier
    runner_id: Identifier


class Shutdown(_LifecycleTask):
    """Shut down a runner. With `keeps_weights`, only its group is obsolete, so its successor may reuse the process."""

    type: Literal["Shutdown"] = "Shutdown"
    runner_id: Identifier
    keeps_weights: bool = Field(default=False, exclude_if=lambda value: not value)


GenerationTask = TextGeneration | ImageGeneration | ImageEdits | TextEmbedding
GenerationKind = Literal["TextGeneration", "ImageGeneration", "ImageEdits", "TextEmbedding"]
GENERATION_TYPES_BY_KIND: Mapping[GenerationKind, type[GenerationTask]] = {
    "TextGeneration": TextGeneration,
    "ImageGeneration": ImageGeneration,
    "ImageEdits": ImageEdits,
    "TextEmbedding": TextEmbedding,
}
GENERATION_TYPES = frozenset(GENERATION_TYPES_BY_KIND.values())
Task = Annotated[
    GenerationTask | CreateRunner | DownloadModel | ConnectToGroup | LoadModel | StartWarmup | CancelTask | Shutdown,
    Field(discriminator="type"),
]


def get_task_runner_id(task: Task) -> str | None:
    """Return the runner that a lifecycle task targets, or None for generation and download tasks."""
    if type(task) in GENERATION_TYPES or isinstance(task, DownloadModel):
        return None
    return cast("CreateRunner", task).runner_id


class ChatMessage(FrozenModel):
    """One message of a conversation.

    An assistant message may include tool `calls` and `reasoning`. A tool message names the call it answers in
    `call_id`.
    """

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str
    reasoning: str | None = None
    calls: tuple[ToolCall, ...] = ()
    call_id: str | None = None
    images: tuple[InputImage, ...] = Field(default=(), exclude_if=lambda images: not images)


def count_system_messages(messages: Sequence[ChatMessage]) -> int:
    """Return how many leading messages form the system prompt.

    A developer message after a system message is no part of it, because agents move such messages when they compact.
    """
    has_system = False
    for index, message in enumerate(messages):
        if message.role == "system":
            has_system = True
        elif message.role != "developer" or has_system:
            return index
    return len(messages)


MAX_SCHEMA_CHARS = 1 << 16
"""A JSON schema of this size compiles to a grammar in at most two seconds."""
Bias = tuple[Annotated[int, Field(ge=0)], Annotated[float, Field(ge=-100, le=100)]]
"""A token ID and the bias added to its logit."""
MAX_STOP_STRINGS, MAX_STOP_CHARS = 256, 1024
StopString = Annotated[str, Field(min_length=1, max_length=MAX_STOP_CHARS)]


class PartialResponse(FrozenModel):
    """The state from which an engine resumes a response. It is empty on the first attempt, and never logged.

    The engine replays `tokens` through its parser and grammar, emits their output again, and reports every new token.

    Attributes:
        request_id: Replaces the task ID as the source of tool call IDs.
        seed: Used unless the client chose a seed.
        tokens: The output so far. Logprobs that the client has received are left out.
    """

    request_id: Identifier
    seed: int = Field(ge=0, lt=2**32)
    prompt_tokens: int = Field(default=0, ge=0)
    tokens: tuple[GeneratedToken, ...] = ()


class TokenizerQuery(FrozenModel):
    """A request for the prompt itself: its `text`, its `tokens`, or those and their `pieces`."""

    form: Literal["text", "tokens", "pieces"]
    add_special_tokens: bool = False


class ChatParams(ToolParams):
    """The parameters of a chat request. They are sent point to point, are never logged and never leave rank 0.

    A final assistant message without tool calls is a prefill: the response continues it.

    Attributes:
        think: Enable or disable reasoning if the model supports that. None uses the model's default.
        logit_bias: Kept out of `sampling`, which is logged, because token IDs can reveal content.
        json_schema: Constrain the output to this schema, or to a tool call. Disables reasoning.
        relax_schema: Drop the constraints of `json_schema` that cannot be enforced, instead of failing.
        top_logprobs: Return each token's logprob and this many alternatives.
        prompt_logprobs: With `raw`, first return each prompt token's logprob and this many alternatives, even with
            `count_only`. The first token has no context, so its logprob is 0.
        raw: Continue the text of the messages without applying the chat template.
        reasoning_effort: Passed to the chat template, unless the template rejects the value.
        reasoning_budget: End the reasoning after this many tokens.
        template_kwargs: Extra chat template variables. `add_generation_prompt: true` disables prefill.
        suffix: With `raw`, generate the text between the prompt and this suffix (fill-in-the-middle).
        prompt_token_ids: With `raw`, use these tokens as the prompt instead of the messages.
        count_only: Report the prompt's token count without generating, even if it exceeds the context.
        tokenizer_query: With `count_only`, output a JSON object with the requested keys and `context_tokens`.
        report_prompt: Start the stream with a `PromptChunk`.
        stream_calls: Precede a long tool call with its header and a prefix of its arguments, as they are generated.
        benchmark: Set by `exo bench`. Ignore end-of-sequence tokens, do not speculate or cache, and time the ranks.
            `speculative` allows drafts, and `cached` also the prefix cache.
        only_offered_tools: Return a call to any other tool as text, because the client may run one that it excluded.
        history_tag: Set by `exo chat`. Its prefix is saved to disk only on a machine whose history has this tag.
        checkpoint: Set by the node that accepted the request, for an engine that can resume.
        client_id: Set by that node too. Slots, queue places and time are divided among clients.
        cache_salt: Set by that node too, and empty for the owner. Only requests with equal salts may share a cache.
        prompt_time: Set by that node too. The template's current time, in ISO 8601: that of the day's first turn.
        generated_replies: Set by that node too. The text that the model generated for a message, by its digest.
    """

    messages: tuple[ChatMessage, ...] = Field(min_length=1)
    sampling: Sampling = Sampling()
    stop: tuple[StopString, ...] = Field(default=(), max_length=MAX_STOP_STRINGS)
    think: bool | None = None
    logit_bias: tuple[Bias, ...] = Field(default=(), max_length=1024)
    json_schema: str | None = Field(default=None, max_length=MAX_SCHEMA_CHARS)
    top_logprobs: int | None = Field(default=None, ge=0, le=20)
    raw: Literal[True] | None = None
    reasoning_effort: str | None = Field(default=None, min_length=1, max_length=32, exclude_if=is_none)
    reasoning_budget: int | None = Field(default=None, ge=0, exclude_if=is_none)
    template_kwargs: dict[str, object] | None = Field(default=None, max_length=64, exclude_if=is_none)
    relax_schema: Literal[True] | None = Field(default=None, exclude_if=is_none)
    suffix: str | None = Field(default=None, exclude_if=is_none)
    prompt_token_ids: tuple[Annotated[int, Field(ge=0, lt=2**31)], ...] | None = Field(
        default=None, min_length=1, exclude_if=is_none
    )
    prompt_logprobs: int | None = Field(default=None, ge=0, le=20, exclude_if=is_none)
    report_prompt: Literal[True] | None = Field(default=None, exclude_if=is_none)
    stream_calls: Literal[True] | None = Field(default=None, exclude_if=is_none)
    only_offered_tools: Literal[True] | None = Field(default=None, exclude_if=is_none)
    count_only: Literal[True] | None = Field(default=None, exclude_if=is_none)
    tokenizer_query: TokenizerQuery | None = Field(default=None, exclude_if=is_none)
    benchmark: Literal[True, "speculative", "cached"] | None = Field(default=None, exclude_if=is_none)
    history_tag: Annotated[int, Field(ge=0, lt=2**32)] = 0
    checkpoint: PartialResponse | None = Field(default=None, exclude_if=is_none)
    client_id: ClientId = ()
    cache_salt: str = ""
    prompt_time: str = ""
    generated_replies: dict[str, str] = Field(default_factory=dict, exclude_if=lambda value: not value)

    @property
    def kind(self) -> GenerationKind:
        return "TextGeneration"

    @property
    def capability(self) -> Capability:
        return "completion" if all(image.optional for image in self.images) else "vision"

    @property
    def has_prefill(self) -> bool:
        """Whether the response continues the last message."""
        last = self.messages[-1]
        return not self.raw and last.role == "assistant" and not last.calls

    @property
    def images(self) -> list[InputImage]:
        return [image for message in self.messages for image in message.images]


class ImageParams(FrozenModel):
    """The parameters of an image request: generate `n` images, or edit `image` (base64) if it is set.

    Like `ChatParams`, they are sent point to point and never logged.
    """

    prompt: str = Field(min_length=1, max_length=32_000)
    n: int = Field(default=1, ge=1, le=10)
    size: ImageSize = "auto"
    image: ImageData | None = None
    seed: int | None = Field(default=None, ge=0, lt=2**32)
    steps: int | None = Field(default=None, ge=1, le=200, exclude_if=is_none)
    guidance: float | None = Field(default=None, ge=0, le=30, allow_inf_nan=False, exclude_if=is_none)
    report_progress: Literal[True] | None = Field(default=None, exclude_if=is_none)
    client_id: ClientId = ()
    cache_salt: str = ""
    sampling: ClassVar[None] = None  # image requests have no sampling parameters to log

    @property
    def kind(self) -> GenerationKind:
        return "ImageGeneration" if self.image is None else "ImageEdits"

    @property
    def capability(self) -> Capability:
        return "image" if self.image is None else "image_edit"


class TokenInput(FrozenModel):
    """An embedding input of token IDs, which clients take from either the model's tokenizer or OpenAI's.

    `text` is set if OpenAI's tokenizer encodes it to exactly these IDs, and `decode_error` if that tokenizer was
    unavailable. The engine decides which is meant.
    """

    token_ids: tuple[Annotated[int, Field(ge=0, lt=2**31)], ...] = Field(min_length=1)
    text: str | None = None
    decode_error: str | None = Field(default=None, max_length=256)

    def __len__(self) -> int:
        """Return the number of values and characters, as a measure of its size."""
        return len(self.token_ids) + len(self.text or "")


class EmbeddingParams(FrozenModel):
    """The parameters of an embedding request. Like `ChatParams`, they are sent point to point and never logged.

    Attributes:
        query: Rerank instead: each input's vector has one value, the logit of its relevance to this query.
        truncate: Cut inputs to the context length instead of failing.
        max_input_tokens: A shorter context length for this request. It cannot be combined with a query.
        dimensions: Keep this many leading values, before any normalization.
        prompt_name: Prepend this prompt from the model's sentence-transformers config.
    """

    inputs: tuple[str | TokenInput, ...] = Field(min_length=1, max_length=MAX_TASK_INPUTS)
    query: str | None = None
    truncate: bool = False
    max_input_tokens: int | None = Field(default=None, ge=1, exclude_if=is_none)
    dimensions: int | None = Field(default=None, ge=1)
    prompt_name: str | None = Field(default=None, max_length=256)
    client_id: ClientId = ()
    cache_salt: str = ""
    sampling: ClassVar[None] = None

    @property
    def kind(self) -> GenerationKind:
        return "TextEmbedding"

    @property
    def capability(self) -> Capability:
        return "embedding" if self.query is None else "rerank"


GenerationParams = ChatParams | ImageParams | EmbeddingParams
