"""Find and verify the splits of a model, by comparing whole and split runs of a shrunken copy on the CPU.

A cut is a layer at which a pipeline stage can start, and a frame holds the activations that cross it. Each stage runs
all steps before the next stage runs any. State that layers share outside the frames and their own caches, even in a
global variable, is therefore stale and spoils the result.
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
from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore, PromptCache, cache_state
from exo_cli.engine.inference.mlx.generation.batching_check import decodes_batches_correctly
from exo_cli.engine.inference.mlx.model_runner import GenericModel, LocalModelRunner, Stage, StageSpec, prune_to_stage
from exo_cli.engine.inference.mlx.self_checks import compare_arrays, describe_exception
from exo_cli.engine.inference.mlx.stages.dataflow import get_dataflow
from exo_cli.engine.inference.mlx.stages.partial_pass import Arrays, PartialPass
from exo_cli.engine.inference.mlx.stages.shrunken_model import ShrunkenModel
from exo_cli.engine.inference.mlx_lm_imports import import_model_module

_SINGLE_STEPS = ((1, 13), (1, 6), (1, 1), (1, 1))
"""The token shapes of two prefill chunks and two decode steps."""
_BATCH_STEPS = ((1, 11), (1, 4), (2, 1), (2, 1), (1, 1))
"""Two prompts, which decode together until the first leaves."""
_TOLERANCE = Tolerance(RELATIVE_MAX, 1e-4, allows_masking=True)
"""A correct split repeats the same operations in float32. A model may mask some logits."""
_Forward = Callable[[Any, PromptCache], Any]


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
    """Check that a pipeline whose ranks have `layers` computes the whole model's logits. Return whether it can batch.

    Raises:
        EngineError: It computes other logits than the whole model. The message gives the reason, and a valid cut.
    """
    with _trial_on_cpu():
        shrunken = ShrunkenModel(config)
        boundaries = [0, *(stage_layers.stop for stage_layers in layers)]
        try:
            whole, stages = _verify_logits(shrunken, boundaries)
        except Exception as error:  # A layer fails in any way without the state that it expects.
            # If a boundary is not a valid cut, name it and suggest the nearest valid one.
            cuts = _list_cuts(shrunken.build())
            invalid = set(boundaries[1:-1]) - set(cuts)
            if not cuts or not invalid:
                raise
            nearest = _find_nearest(cuts, min(invalid))
            reason = f"layers share state across layer {min(invalid)}; --layers can cut it after {nearest} instead"
            raise EngineError(reason, "unsupported_model") from error
        return _splits_batches_correctly(whole, stages)


def _find_nearest(cuts: Sequence[int], layer: float) -> int:
    return min(cuts, key=lambda cut: abs(cut - layer))


def _splits_batches_correctly(whole: GenericModel, stages: Sequence[Stage]) -> bool:
    """Return whether the model decodes batches correctly, both whole and in stages. Report why if not."""
    runner = LocalModelRunner(whole)
    try:
        if not runner.kv_caches.supports_batching():
            report_fallback(FallbackKind.BATCHING, "the model's caches cannot be merged")
            return False
        if not decodes_batches_correctly(runner):
            return False
        reason = _compare_logits(whole, stages, _run_batched, _BATCH_STEPS)
    except Exception as error:  # Whatever the model raises, it still serves one request at a time.
        reason = describe_exception(error)
    if reason:
        report_fallback(FallbackKind.BATCHING, f"a trial batch fails when split: {reason}")
    return reason is None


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
        self._model = model
        dataflow = get_dataflow(model)
        self._tokens = _create_tokens(_SINGLE_STEPS)
        self.n_layers = len(dataflow.layers)
        self._new_cache = _create_black_box(model).new_cache
        # The activations that cross each cut. Nothing enters layer 0.
        self._live = [[], *(dataflow.list_live(cut) for cut in range(1, self.n_layers + 1))]
        all_live = list({activation for activations in self._live for activation in activations})
        whole = PartialPass(model, range(self.n_layers), [], all_live)
        self._expected = _run_single(lambda x, cache: whole.run_layers(x, cache, {}), self._new_cache, self._tokens)

    def compare_outputs(self, start: int, end: int) -> str | None:
        """Return the reason why these layers cannot run on their own, if there is one."""
        inputs, outputs = self._live[start], self._live[end]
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

    def reset_shared_state(self, start: int, end: int) -> None:
        """Run these layers lazily on one token, to overwrite any state that they share outside their caches.

        Stale indexes into a longer context would corrupt memory in the next trial.
        """
        incoming = {activation: copy.copy(self._expected[-1][activation]) for activation in self._live[start]}
        segment = PartialPass(self._model, range(start, end), self._live[start], [])
        segment.run_layers(self._tokens[-1], self._new_cache(), incoming)


def _list_cuts(model: Any) -> list[int]:
    """Return the layers, other than 0, at which a stage can start. Return [] if even layer 0 fails the test.

    The search works backward. A cut is valid if the layers from it to the next valid cut can run on their own.
    """
    tester = _SegmentTester(model)
    tester.reset_shared_state(0, tester.n_layers)
    starts: list[int] = []
    end = tester.n_layers
    for start in reversed(range(tester.n_layers)):
        if reason := tester.compare_outputs(start, end):
            log_note(f"no stage can start at layer {start}", reason)
            tester.reset_shared_state(0, end)
        else:
            tester.reset_shared_state(start, end)
            starts.insert(0, start)
            end = start
    return starts[1:] if 0 in starts else []


def _verify_logits(shrunken: ShrunkenModel, boundaries: Sequence[int]) -> tuple[GenericModel, list[Stage]]:
    """Return the whole model and its stages, each pruned as on its own rank. Raises EngineError if they disagree."""
    model = shrunken.build()
    whole = _create_black_box(model)
    if len(model.layers) != boundaries[-1]:
        raise EngineError(f"it has {len(model.layers)} layers, not {boundaries[-1]}", "unsupported_model")
    stages = []
    for start, end in pairwise(boundaries):
        model = shrunken.build()
        spec = StageSpec(range(start, end), is_first_rank=start == 0)
        prune_to_stage(model, spec)
        stages.append(Stage(model, spec))
    if reason := _compare_logits(whole, stages, _run_single, _SINGLE_STEPS):
        raise EngineError(f"a trial split changes its output: {reason}", "unsupported_model")
    return whole, stages


def _compare_logits(
    whole: GenericModel, stages: Sequence[Stage], run: Callable[..., list[Any]], steps: Sequence[tuple[int, int]]
) -> str | None:
    """Return the reason why the stages' logits are not those of the whole model, if there is one."""
    tokens = _create_tokens(steps)
    expected = run(whole.forward_tokens, whole.new_cache, tokens)
    first_stage = stages[0]  # It embeds the tokens, and also holds the LM head.
    frames = run(first_stage.forward_tokens, first_stage.new_cache, tokens)
    for stage in stages[1:]:
        frames = run(stage.forward_hidden, stage.new_cache, frames)
    for frame, output in zip(frames, expected, strict=True):
        if reason := compare_arrays(first_stage.compute_logits(frame), whole.compute_logits(output), _TOLERANCE).reason:
            return reason
    return None


def _run_single(forward: _Forward, new_cache: Callable[[], PromptCache], inputs: Sequence[mx.array]) -> list[Any]:
    cache = new_cache()
    return [_run_step(forward, x, cache) for x in inputs]


def _run_batched(forward: _Forward, new_cache: Callable[[], PromptCache], inputs: Sequence[mx.array]) -> list[Any]:
    """Run inputs [rows, length] through one batch: prefill each prompt as a new row, and decode the other inputs."""
    store = KVCacheStore(new_cache)
    prompt_id = 1  # Every prompt reuses this cache ID, which is free again once its row has joined the batch.
    batch = 0
    outputs = []
    for x in inputs:
        is_prompt = x.shape[1] > 1
        if is_prompt:
            store.fork(prompt_id, source=0, length=0)  # Source 0 gives an empty cache.
            outputs.append(_run_step(forward, x, store.get(prompt_id)))
            store.add_to_batch(prompt_id, count=1, batch=batch)
            continue
        if len(x) < store.batch_size(batch):  # The first prompt has left, so discard its row.
            store.remove_from_batch(row=0, cache_id=0, batch=batch)
        outputs.append(_run_step(forward, x, store.batch_cache(batch)))
    return outputs


def _run_step(forward: _Forward, x: mx.array, cache: PromptCache) -> Any:
    output = forward(x, cache)
    mx.eval(output, cache_state(cache))
    return output


def _create_black_box(model: Any) -> GenericModel:
    return GenericModel(model, import_model_module("cache").make_prompt_cache)


def _create_tokens(steps: Sequence[tuple[int, int]]) -> list[mx.array]:
    return [mx.random.randint(1, N_TOKENS, shape, key=mx.random.key(seed)) for seed, shape in enumerate(steps)]
