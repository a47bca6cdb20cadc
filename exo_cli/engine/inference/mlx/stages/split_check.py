"""Find and verify the splits of a model, by comparing whole and split runs of a shrunken copy on the CPU.

A *cut* is a layer at which a pipeline stage can start. An *activation* is a key that identifies an array which passes
between layers, and a *frame* packs the arrays that cross a cut. A *step* is one forward pass, either a prefill chunk or
a decode step. Steps are specified by the shape (batch size, length) of their tokens.

Some layers have *shared state* outside the frames and their own caches, such as a global variable. Here each stage runs
all steps before the next stage runs any. Shared state is therefore stale, and spoils the result of a wrong split.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.cards import card_from_config
from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.lib.numerics import RELATIVE_MAX, Tolerance
from exo_cli.engine.core.models.model_config import Config
from exo_cli.engine.core.models.shrinking import N_TOKENS
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.fallbacks import log_note, report_fallback
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.kv_cache import NO_CACHE_ID, KVCacheStore, PromptCache, cache_state
from exo_cli.engine.inference.mlx.generation.batching_check import decodes_batches_correctly
from exo_cli.engine.inference.mlx.model_runner import GenericModel, LocalModelRunner, Stage, StageSpec, prune_to_stage
from exo_cli.engine.inference.mlx.self_checks import compare_arrays, describe_exception
from exo_cli.engine.inference.mlx.stages.dataflow import get_dataflow
from exo_cli.engine.inference.mlx.stages.partial_pass import Arrays, PartialPass
from exo_cli.engine.inference.mlx.stages.shrunken_model import ShrunkenModel
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

_UNBATCHED_STEPS = ((1, 13), (1, 6), (1, 1), (1, 1))
"""The token shapes of two prefill chunks and two decode steps."""
_BATCH_STEPS = ((1, 11), (1, 4), (2, 1), (2, 1), (1, 1))
"""Two prompts, which decode together until the first leaves."""
_TOLERANCE = Tolerance(RELATIVE_MAX, 1e-4, allows_masking=True)
"""A correct split repeats the same operations in float32. A model may mask some logits."""
_Forward = Callable[[Any, PromptCache], Any]
_RunSteps = Callable[[_Forward, Callable[[], PromptCache], Sequence[mx.array]], list[Any]]


def find_cuts(config: Config) -> list[int]:
    """Return the layers, other than the first, with which a stage can start.

    Raises:
        EngineError: There is none. The message gives the reason.
    """
    with _trial_on_cpu():
        shrunken = ShrunkenModel(config)
        cuts = _list_cuts(shrunken.build())
        if not cuts:
            raise EngineError("its layers share state that cannot be sent between nodes", "unsupported_model")
        n_layers = card_from_config("model", config, 0).n_layers
        # Verify one whole split, at the cuts that are nearest to one third and two thirds of the layers.
        sample = {_find_nearest(cuts, n_layers / 3), _find_nearest(cuts, 2 * n_layers / 3)}
        _verify_logits(shrunken, [0, *sorted(sample), n_layers])
        return cuts


def verify_split(config: Config, layers: Sequence[range]) -> bool:
    """Check a split that gives each rank one range of `layers`, and return whether the split also supports batching.

    Raises:
        EngineError: The split fails to run, or changes the logits. If possible, the message suggests a valid cut.
    """
    with _trial_on_cpu():
        shrunken = ShrunkenModel(config)
        boundaries = [0, *(stage_layers.stop for stage_layers in layers)]
        try:
            whole, stages = _verify_logits(shrunken, boundaries)
        except Exception as error:  # A layer that is cut off from its shared state can raise any exception.
            # If a boundary is not a valid cut, name it and suggest the nearest valid one.
            cuts = _list_cuts(shrunken.build())
            invalid = set(boundaries[1:-1]) - set(cuts)
            if not cuts or not invalid:
                raise  # `_trial_on_cpu` converts any exception to an EngineError.
            nearest = _find_nearest(cuts, min(invalid))
            reason = f"layers share state across layer {min(invalid)}; --layers can cut it after {nearest} instead"
            raise EngineError(reason, "unsupported_model") from error
        return _splits_batches_correctly(whole, stages)


def _find_nearest(cuts: Sequence[int], layer: float) -> int:
    return min(cuts, key=lambda cut: abs(cut - layer))


def _splits_batches_correctly(whole: GenericModel, stages: Sequence[Stage]) -> bool:
    """Return whether the model decodes batches correctly, both whole and in stages. If not, report the reason."""
    runner = LocalModelRunner(whole)
    try:
        if not runner.kv_caches.supports_batching():
            report_fallback(FallbackKind.BATCHING, "the model's caches cannot be merged")
            return False
        if not decodes_batches_correctly(runner):  # This checks the whole model, and reports its own failures.
            return False
        failure = _compare_logits(whole, stages, _run_batched, _BATCH_STEPS)
    except Exception as error:  # Whatever the model raises, the pipeline can still serve one request at a time.
        failure = describe_exception(error)
    if failure is None:
        return True
    report_fallback(FallbackKind.BATCHING, f"a trial batch fails when split: {failure}")
    return False


@contextmanager
def _trial_on_cpu() -> Iterator[None]:
    """Compute on the CPU, since GPU kernels need real head sizes. Raise any failure as `unsupported_model`."""
    mx.disable_compile()  # On a CPU, it runs a C++ compiler.
    try:
        with mx.stream(mx.cpu):
            yield
    except EngineError as error:
        raise EngineError(str(error), "unsupported_model") from error
    except Exception as error:  # A model fails in any way on a stage that lacks something.
        raise EngineError(f"a trial split fails with {describe_exception(error)}", "unsupported_model") from error
    finally:
        if device.on_gpu():
            mx.enable_compile()


class _SegmentTester:
    """Runs a segment of a model's layers on its own, against the activations of a whole run."""

    def __init__(self, model: Any) -> None:
        """Run the whole model on one test request, and record the arrays that cross each cut in each step."""
        self._model = model
        dataflow = get_dataflow(model)
        self._tokens = _create_tokens(_UNBATCHED_STEPS)  # One array of tokens per step.
        self.n_layers = len(dataflow.layers)
        self._new_cache = _create_adapter(model).new_cache
        # Entry N lists the activations that exist before layer N and are still needed. Layer 0 gets only tokens.
        self._activations_by_cut = [[], *(dataflow.list_live(cut) for cut in range(1, self.n_layers + 1))]
        all_activations = list({activation for activations in self._activations_by_cut for activation in activations})
        whole = PartialPass(model, range(self.n_layers), incoming=[], outgoing=all_activations)

        def forward(tokens: mx.array, cache: PromptCache) -> Arrays:
            return whole.run_layers(tokens, cache, arrays={})

        self._expected = _run_unbatched(forward, self._new_cache, self._tokens)  # The recorded arrays of each step.

    def find_failure(self, start: int, end: int) -> str | None:
        """Return the reason why these layers cannot run on their own, if there is one."""
        inputs, outputs = self._activations_by_cut[start], self._activations_by_cut[end]
        segment = PartialPass(self._model, range(start, end), inputs, outputs)
        cache = self._new_cache()
        for step_tokens, expected in zip(self._tokens, self._expected, strict=True):
            incoming: Arrays = {activation: copy.copy(expected[activation]) for activation in inputs}
            try:
                tokens = step_tokens if start == 0 else mx.zeros_like(step_tokens)  # Later stages get no token IDs.
                actual = segment.run_layers(tokens, cache, incoming)
                for activation in outputs:
                    if activation in incoming:  # It only passes through.
                        continue
                    if reason := compare_arrays(actual[activation], expected[activation], _TOLERANCE).reason:
                        return reason
            except Exception as error:  # A layer fails in any way without the state that it expects.
                return describe_exception(error)
        return None

    def run_one_token(self, start: int, end: int) -> None:
        """Run the layers `start:end` on one token, so that they overwrite their shared state.

        Shared state may hold token positions from an earlier, longer run. In the next trial, those positions would be
        out of bounds and corrupt memory. Only the side effects of this run matter, so its output is never evaluated.
        """
        one_token = self._tokens[-1]  # The last step is a decode step.
        recorded_arrays = self._expected[-1]  # The whole model's activations in that step.
        inputs = self._activations_by_cut[start]
        input_arrays = {activation: copy.copy(recorded_arrays[activation]) for activation in inputs}
        segment = PartialPass(self._model, range(start, end), incoming=inputs, outgoing=[])
        segment.run_layers(one_token, self._new_cache(), input_arrays)


def _list_cuts(model: Any) -> list[int]:
    """Return the valid cuts other than layer 0, or [] if even layer 0 fails the test.

    The search works backward. A cut is valid if the layers from it to the next valid cut can run on their own.
    A trial can leave shared state behind, such as a global variable, which would corrupt the next trial. Running the
    same layers on one token overwrites that state.
    """
    tester = _SegmentTester(model)
    tester.run_one_token(0, tester.n_layers)
    cuts: list[int] = []
    next_cut = tester.n_layers
    for candidate in reversed(range(tester.n_layers)):
        if failure := tester.find_failure(candidate, next_cut):
            log_note(f"no stage can start at layer {candidate}", failure)
            tester.run_one_token(0, next_cut)  # No run can start at `candidate`, so start at layer 0.
        else:
            tester.run_one_token(candidate, next_cut)
            cuts.insert(0, candidate)
            next_cut = candidate
    return cuts[1:] if 0 in cuts else []


def _verify_logits(shrunken: ShrunkenModel, boundaries: Sequence[int]) -> tuple[GenericModel, list[Stage]]:
    """Split the model at `boundaries`, such as [0, 8, 16], and check that the split keeps the logits of one request.

    Return the whole model and the stages. Raises EngineError if the number of layers or the logits differ.
    """
    whole_model = shrunken.build()
    whole = _create_adapter(whole_model)
    if len(whole_model.layers) != boundaries[-1]:
        raise EngineError(f"it has {len(whole_model.layers)} layers, not {boundaries[-1]}", "unsupported_model")
    stages = []
    for start, end in pairwise(boundaries):
        stage_model = shrunken.build()  # Each stage prunes a copy of its own, as a real rank does.
        spec = StageSpec(range(start, end), is_first_rank=start == 0)
        prune_to_stage(stage_model, spec)
        stages.append(Stage(stage_model, spec))
    if reason := _compare_logits(whole, stages, _run_unbatched, _UNBATCHED_STEPS):
        raise EngineError(f"a trial split changes its output: {reason}", "unsupported_model")
    return whole, stages


def _compare_logits(
    whole: GenericModel, stages: Sequence[Stage], run_steps: _RunSteps, token_shapes: Sequence[tuple[int, int]]
) -> str | None:
    """Return how the logits of the stages differ from those of the whole model, or None if they match.

    Each (batch size, length) in `token_shapes` is one step of random tokens. `run_steps(forward, new_cache, inputs)`
    calls `forward` on the input of each step, and returns one output per step.
    """
    tokens = _create_tokens(token_shapes)
    expected = run_steps(whole.forward_tokens, whole.new_cache, tokens)
    first_stage = stages[0]  # This stage embeds the tokens, and also holds the LM head.
    frames = run_steps(first_stage.forward_tokens, first_stage.new_cache, tokens)  # The hidden states of each step.
    for stage in stages[1:]:
        frames = run_steps(stage.forward_hidden, stage.new_cache, frames)
    for frame, output in zip(frames, expected, strict=True):
        if reason := compare_arrays(first_stage.compute_logits(frame), whole.compute_logits(output), _TOLERANCE).reason:
            return reason
    return None


def _run_unbatched(forward: _Forward, new_cache: Callable[[], PromptCache], inputs: Sequence[mx.array]) -> list[Any]:
    cache = new_cache()
    return [_run_step(forward, x, cache) for x in inputs]


def _run_batched(forward: _Forward, new_cache: Callable[[], PromptCache], inputs: Sequence[mx.array]) -> list[Any]:
    """Run the steps of several requests through one batch, and return the output of each step.

    An input of shape [1, L] with L > 1 is a prompt, which is prefilled and joins the batch. An input of shape [B, 1] is
    a decode step. If B is smaller than the batch, the oldest request first leaves the batch.
    """
    store = KVCacheStore(new_cache)
    prompt_cache_id = 1  # Every prompt reuses this ID, which is free again once the prompt has joined the batch.
    batch_id = 0
    outputs = []
    for x in inputs:
        is_prompt = x.shape[1] > 1
        if is_prompt:
            store.fork(prompt_cache_id, source=NO_CACHE_ID, length=0)  # Create an empty cache.
            outputs.append(_run_step(forward, x, store.get(prompt_cache_id)))
            store.add_to_batch(prompt_cache_id, count=1, batch=batch_id)
            continue
        if len(x) < store.batch_size(batch_id):
            store.remove_from_batch(row=0, cache_id=NO_CACHE_ID, batch=batch_id)  # Discard the oldest request's cache.
        outputs.append(_run_step(forward, x, store.batch_cache(batch_id)))
    return outputs


def _run_step(forward: _Forward, x: mx.array, cache: PromptCache) -> Any:
    output = forward(x, cache)
    mx.eval(output, cache_state(cache))
    return output


def _create_adapter(model: Any) -> GenericModel:
    return GenericModel(model, import_model_module("cache").make_prompt_cache)


def _create_tokens(steps: Sequence[tuple[int, int]]) -> list[mx.array]:
    return [mx.random.randint(1, N_TOKENS, shape, key=mx.random.key(seed)) for seed, shape in enumerate(steps)]
