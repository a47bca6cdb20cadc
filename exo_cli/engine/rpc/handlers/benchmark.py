"""The RPC handler of `exo bench`: sends synthetic requests to one instance and times them on this node."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from typing import Literal

import trio

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.errors import BadStateError, ExoError, NotFoundError, UsageError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.model_kind import missing_capability_error
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.benchmark import Phase, RequestTiming, Run, Workload, summarize_runs
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.scheduler.tuning import RunRates, choose_depth, drafts_new_text
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.tasks import TaskHandlers
from exo_cli.engine.rpc.names import resolve_instance_or_host, resolve_model_name
from exo_cli.engine.rpc.node_json import no_master_error

DEFAULT_PROMPT_TOKENS, DEFAULT_OUTPUT_TOKENS = 512, 64
_SHORT_PROMPT_WORDS, _LONGER_PROMPT_WORDS = 1, 9
_WARMUP_TOKENS = 8
_DEPTH_MARGIN_TOKENS = 16
# Common words of equal length, so that a tokenizer gives each the same number of tokens.
_WORDS = (
    "time", "year", "work", "life", "hand", "part", "case", "week", "home", "room", "area", "book", "word", "side",
    "kind", "head", "hour", "game", "line", "city", "name", "team", "idea", "body", "back", "face", "door", "road",
    "make", "know", "take", "come", "look", "want", "give", "find", "tell", "feel", "call", "keep", "help", "show",
    "play", "move", "live", "read", "open", "walk", "good", "last", "long", "high", "next", "free", "full", "real",
)  # fmt: skip
_EDIT_PROMPT = """Original:
Anna opened the bakery at five every morning. She lit the ovens, weighed the flour and set the dough by the window to \
rise. By seven, a line formed outside, and Anna knew most of the customers by name. The teacher wanted two rolls, the \
bus driver wanted rye bread, and the children wanted whatever had the most sugar on it. At noon, Anna swept the floor, \
counted the coins and wrote down what she would need from the mill on the next day.

The same text, with the name Anna changed to Maria:
Maria opened the"""
_PROSE_PROMPT = "The lighthouse keeper had not seen a ship for three weeks. One evening,"
_HIGH_TEMPERATURE_SAMPLING = {"temperature": 10.0, "top_k": 40, "top_p": 1.0, "min_p": 0.0}
"""Gives text that never repeats itself, so that prompt lookup has nothing to draft."""
_MAX_TEXT_TOKENS = 96
"""About the length of the edited text. Beyond it, greedy decoding tends to loop, which flatters prompt lookup."""


@dataclass(frozen=True, slots=True)
class _Test:
    phase: Phase
    create_prompt: Callable[[], str]
    max_tokens: int
    streams: int = 1
    allows_drafts: bool = False
    is_cached: bool = False

    @property
    def mode(self) -> Literal[True, "speculative", "cached"]:
        """The value of `ChatParams.benchmark`."""
        if self.is_cached:
            return "cached"
        return "speculative" if self.allows_drafts else True


def _create_random_prompt(n_words: int, seed: int | None = None) -> str:
    """Return a prompt. Without a seed it is new, and misses the prefix cache of any engine."""
    return "".join(f" {word}" for word in random.Random(seed).choices(_WORDS, k=n_words))


def _list_usage_warnings(test: _Test, runs: list[Run]) -> list[str]:
    usages = [request.usage for run in runs for request in run]
    warnings = list[str]()
    if test.phase != "prefill" and any(usage.tokens < test.max_tokens for usage in usages):
        warnings.append(f"the engine reported fewer than the {test.max_tokens} tokens requested per stream")
    if not test.allows_drafts and any(usage.draft_tokens for usage in usages):
        warnings.append("the figures include speculative decoding: place the model with --draft none to exclude it")
    return warnings


def _create_short_prompt() -> str:
    return _create_random_prompt(_SHORT_PROMPT_WORDS)


def _estimate_word_count(target_tokens: int, short_tokens: int, longer_tokens: int) -> int:
    """Extrapolate the words for `target_tokens` from the token counts of the short prompt and the longer prompt."""
    tokens_per_word = max(1, round((longer_tokens - short_tokens) / (_LONGER_PROMPT_WORDS - _SHORT_PROMPT_WORDS)))
    missing_tokens = target_tokens - (longer_tokens or _LONGER_PROMPT_WORDS)  # With no count, assume a token per word.
    return max(1, _LONGER_PROMPT_WORDS + missing_tokens // tokens_per_word)


class BenchmarkHandlers:
    """The handler that benchmarks an instance."""

    def __init__(self, node: RpcContext, generation: GenerationHandlers) -> None:
        self._node = node
        self._generation = generation

    async def bench(self, params: rpc.BenchParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.ListResult[rpc.Benchmark]:
        """Benchmark `instance` (default: the only one) with the fields of `Workload`. Emits `progress`."""
        workload = Workload.model_validate({name: params.get(name) for name in Workload.model_fields})
        instance = await select_instance(self._node, params.get("instance"))
        results = await BenchmarkSession(self._node, self._generation, instance, workload, emit).run()
        return {"items": results}


async def select_instance(node: RpcContext, query: str | None) -> Instance:
    """Return the instance that `query` names, by default the only one that generates text.

    Raises ExoError if there is no such instance, there are several, or it is not ready or cannot generate text.
    """
    if query:
        query = await resolve_model_name(node, query)  # Expand an alias or a preset name.
    state = node.state
    if not (items := instance_items(state)):
        raise no_master_error(node) or NotFoundError("no model is placed", "exo place smollm2", code="no_instance")
    item = _select_default_item(state, items) if query is None else resolve_instance_or_host(query, state)
    instance_id = item["instance_id"]
    instance = state.instances.get(instance_id)
    if instance is None or not is_serving(state, instance):
        message = f"instance {instance_id} is not ready: {item['progress']}"
        raise BadStateError(message, f"exo wait {instance_id}", code="not_ready")
    capabilities = instance_capabilities(state, instance)
    if "completion" not in capabilities:
        raise missing_capability_error(instance.model_card, instance.engine, capabilities, "completion")
    return instance


def _select_default_item(state: State, items: list[rpc.Instance]) -> rpc.Instance:
    """Return the only instance that generates text, or else the only instance. Otherwise raise UsageError."""
    non_text_ids = {
        instance_id
        for instance_id, instance in state.instances.items()
        if "completion" not in instance_capabilities(state, instance)
    }
    text_items = [item for item in items if item["instance_id"] not in non_text_ids]
    candidates = text_items or items
    if len(candidates) > 1:
        hints = (Hint(f"exo bench {item['instance_id']}", item["model"]) for item in candidates)
        raise UsageError("multiple instances are placed: name one", *hints, code="ambiguous")
    return candidates[0]


async def has_requests(node: RpcContext, instance: Instance) -> bool:
    """Return whether any request is running on an instance."""
    tasks = (await TaskHandlers(node).list_all({}, None))["items"]
    return any(task["instance_id"] == instance.instance_id for task in tasks)


class BenchmarkSession:
    """The tests of one `exo bench` command. `was_shared` tells whether other requests disturbed any."""

    def __init__(
        self,
        node: RpcContext,
        generation: GenerationHandlers,
        instance: Instance,
        workload: Workload,
        emit: rpc.Emit[rpc.ProgressEvent],
    ) -> None:
        self._node = node
        self._generation = generation
        self._instance = instance
        self._workload = workload
        self._emit = emit
        self._can_disable_drafts = instance.engine == "mlx"  # Other engines cannot switch drafts off for a request.
        self._output_tokens = workload.output_tokens or min(DEFAULT_OUTPUT_TOKENS, instance.context_tokens // 2)
        self.was_shared = False
        self._node_names = [node.state.name_of(node_id) for node_id in instance.node_ids]

    async def _calibrate_prefill_test(self) -> _Test:
        """Return a prefill test of about the requested length. Raise UsageError if the prompt or output is too long."""
        context_tokens = self._instance.context_tokens
        prompt_tokens = self._workload.prompt_tokens or min(DEFAULT_PROMPT_TOKENS, context_tokens // 2)
        self._check_length("--prompt-tokens", prompt_tokens, limit=context_tokens - 1)  # Prefill generates one token.
        await self._emit({"type": "progress", "text": "calibrating the prompt length"})
        # The decode tests generate their output after a short prompt.
        short_prompt_tokens = await self._count_tokens(_create_short_prompt())
        self._check_length("--output-tokens", self._output_tokens, limit=context_tokens - short_prompt_tokens)
        return _Test("prefill", partial(_create_random_prompt, await self._count_words(prompt_tokens)), max_tokens=1)

    async def _count_words(self, n_tokens: int) -> int:
        """Return how many random words make a prompt of `n_tokens`. Only the runner has the tokenizer, so ask it."""
        short_prompt_tokens = await self._count_tokens(_create_random_prompt(_SHORT_PROMPT_WORDS))
        longer_prompt_tokens = await self._count_tokens(_create_random_prompt(_LONGER_PROMPT_WORDS))
        return _estimate_word_count(n_tokens, short_prompt_tokens, longer_prompt_tokens)

    async def measure_rates(self, depth_tokens: int | None) -> RunRates:
        """Measure how fast one stream prefills a prompt, writes new text ("prose"), and edits a given text.

        The last two follow `depth_tokens` of other text, which is prefilled once. With None, the prefill rate decides.
        """
        prefill_rates = self._require_rates(await self._run_test(await self._calibrate_prefill_test()))
        if depth_tokens is None:
            depth_tokens = choose_depth(self._instance, median(prefill_rates))
        max_tokens = min(self._output_tokens, _MAX_TEXT_TOKENS)
        spare_tokens = self._instance.context_tokens - max_tokens - await self._count_tokens(_EDIT_PROMPT)
        n_words = await self._count_words(min(depth_tokens, spare_tokens - _DEPTH_MARGIN_TOKENS))
        history = _create_random_prompt(n_words, seed=0)
        prose = _Test("prose", lambda: f"{history}\n\n{_PROSE_PROMPT}", max_tokens, allows_drafts=True, is_cached=True)
        edit = replace(prose, phase="edit", create_prompt=lambda: f"{history}\n\n{_EDIT_PROMPT}")
        prose_rates, edit_rates = [self._require_rates(await self._run_test(test)) for test in (prose, edit)]
        return RunRates(prefill_rates, prose_rates, edit_rates, depth_tokens)

    def _require_rates(self, result: rpc.Benchmark) -> list[float]:
        """Return the tokens per second of each run of a test. Raise BadStateError if a run could not be timed."""
        rates = [rate for rate in result["samples"] if rate is not None]
        if len(rates) < len(result["samples"]):
            hint = f"exo bench {self._instance.instance_id}"
            raise BadStateError("the engine generated too few tokens to time", hint)
        return rates

    async def run(self) -> list[rpc.Benchmark]:
        """Run the prefill test, a decode test for each concurrency level, and then the speculative decoding tests."""
        workload = self._workload
        context_tokens = self._instance.context_tokens
        output_tokens = self._output_tokens
        tests = [await self._calibrate_prefill_test()]
        tests += (_Test("decode", _create_short_prompt, output_tokens, streams) for streams in workload.concurrency)
        results = [await self._run_test(test) for test in tests]
        for phase, prompt in self._select_speculation_prompts().items():
            if comparison := await self._compare_speculation(phase, prompt, min(output_tokens, _MAX_TEXT_TOKENS)):
                results += comparison
            else:
                results[-1]["warnings"].append(f"the {phase} test does not fit in the context of {context_tokens}")
        return results

    def _select_speculation_prompts(self) -> dict[Phase, str]:
        draft = self._instance.effective_draft
        if draft == "none" or 1 not in self._workload.concurrency:  # Only a lone stream speculates.
            return {}
        if draft == "lookup":  # Prompt lookup finds nothing in new prose.
            return {"edit": _EDIT_PROMPT}
        return {"edit": _EDIT_PROMPT, "prose": _PROSE_PROMPT}

    async def _compare_speculation(self, phase: Phase, prompt: str, max_tokens: int) -> list[rpc.Benchmark]:
        """Time a prompt without drafts (if they can be turned off) and with them. Return [] if it does not fit."""
        try:
            if await self._count_tokens(prompt) + max_tokens > self._instance.context_tokens:
                return []
        except ExoError as error:
            if error.code != "context_overflow":
                raise
            return []
        modes = (False, True) if self._can_disable_drafts else (True,)
        return [await self._run_test(_Test(phase, lambda: prompt, max_tokens, allows_drafts=mode)) for mode in modes]

    async def _count_tokens(self, prompt: str) -> int:
        return (await self._time_request(_Test("prefill", lambda: prompt, 1), trio.current_time())).usage.prompt_tokens

    def _check_length(self, option: str, tokens: int, limit: int) -> None:
        if tokens > limit:
            raise UsageError(
                f"{option}: {tokens} tokens do not fit in the context of {self._instance.context_tokens}",
                f"exo bench {self._instance.instance_id} {option} {self._instance.context_tokens // 2}",
                code="context_overflow",
            )

    async def _run_test(self, test: _Test) -> rpc.Benchmark:
        """Warm up, time the runs of one test, and summarize them with warnings about what distorts the figures."""
        mode = "with drafts" if test.allows_drafts else format_count(test.streams, "stream")
        label = f"{test.phase}, {mode}"
        n_runs = self._workload.runs
        # Warm up, because engines compile kernels for each new input shape.
        await self._emit({"type": "progress", "text": f"{label}: warming up"})
        warmup = test if test.allows_drafts else replace(test, max_tokens=min(test.max_tokens, _WARMUP_TOKENS))
        await self._time_run(warmup)
        had_other_requests = await has_requests(self._node, self._instance)
        runs = list[Run]()
        warnings = list[str]()
        for index in range(n_runs):
            await self._emit({"type": "progress", "text": f"{label}: run {index + 1} of {n_runs}"})
            runs.append(await self._time_run(test))
            had_other_requests = had_other_requests or await has_requests(self._node, self._instance)
        if had_other_requests:
            self.was_shared = True
            warnings.append("the instance served other requests during the benchmark")
        warnings += _list_usage_warnings(test, runs)
        speculates = test.allows_drafts or not self._can_disable_drafts
        return summarize_runs(self._instance, self._node_names, test.phase, runs, warnings, speculates=speculates)

    async def _time_run(self, test: _Test) -> Run:
        """Run concurrent requests. The first error cancels the others and is raised."""
        timings = list[RequestTiming]()
        errors = list[ExoError]()
        start = trio.current_time()

        async def run_stream() -> None:
            try:
                timings.append(await self._time_request(test, start))
            except ExoError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(test.streams):
                nursery.start_soon(run_stream)
        if errors:
            raise errors[0]
        return timings

    def _must_avoid_repeated_text(self, test: _Test) -> bool:
        """Return whether a test must keep prompt lookup idle by generating text that never repeats itself.

        Prompt lookup drafts tokens from repeated text, and some engines cannot disable it for a single request.
        """
        # `exo bench --tune` compares instances with and without lookup. For fairness, its prose samples alike on both.
        if test.is_cached and test.phase == "prose":
            # A draft model or head needs realistic text to predict, and another program's server may have one.
            return not (drafts_new_text(self._instance) or self._instance.is_foreign)
        if test.allows_drafts or self._can_disable_drafts:
            return False
        return self._instance.effective_draft == "lookup"

    async def _time_request(self, test: _Test, start: float) -> RequestTiming:
        """Send one request. Return its usage, and the seconds from `start` to its first output and to its end."""
        first_output_at: float | None = None

        async def record_event(event: rpc.GenerationEvent) -> None:
            nonlocal first_output_at
            if first_output_at is None and event["type"] in {"chunk", "reasoning"}:
                first_output_at = trio.current_time()

        sampling = Sampling(temperature=0, repetition_penalty=1, max_tokens=test.max_tokens)
        if self._must_avoid_repeated_text(test):  # Prompt lookup would draft from repeats and inflate the speed.
            sampling = sampling.model_copy(update=_HIGH_TEMPERATURE_SAMPLING)
        request = ChatParams(
            messages=(ChatMessage(role="user", content=test.create_prompt()),),
            sampling=sampling,
            raw=True,
            benchmark=test.mode,
        )
        result = await self._generation.generate_on(self._instance, request, "exo bench", record_event)
        end = trio.current_time()
        usage = Usage.model_validate(result["item"]["usage"])
        return RequestTiming(usage, (first_output_at or end) - start, end - start)
