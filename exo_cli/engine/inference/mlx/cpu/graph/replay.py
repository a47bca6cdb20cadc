"""Replace a model's forward passes with programs, each captured at the first call with its shapes.

A call that cannot be captured takes the *ordinary path*: the model's own Python code. So does every call of a method
whose programs disagree with that path in a first comparison. A small model takes longer to capture than to prefill a
short prompt, so its prompts share programs: *fillers*, which are padding positions in front, round their lengths up.
`README.md` describes the passes.
"""

import dataclasses
import gc
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.lib.numerics import RELATIVE_RMS, Tolerance
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.fallbacks import log_note, report_fallback
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, is_recurrent, iter_leaf_caches
from exo_cli.engine.inference.mlx.caches.quantized_cache import get_plain_cache
from exo_cli.engine.inference.mlx.cpu.codegen.jit import converts_float16
from exo_cli.engine.inference.mlx.cpu.graph.dump import dump_program
from exo_cli.engine.inference.mlx.cpu.graph.last_position import push_down_slice
from exo_cli.engine.inference.mlx.cpu.graph.program import Arena, GraphProgram
from exo_cli.engine.inference.mlx.cpu.graph.recurrent_state import StateBuffers, describe, get_states
from exo_cli.engine.inference.mlx.cpu.graph.tracing import Forward, trace
from exo_cli.engine.inference.mlx.cpu.runtime.all_reduce import SocketAllReduce, all_sum
from exo_cli.engine.inference.mlx.cpu.runtime.operation import CaptureError, numpy_view
from exo_cli.engine.inference.mlx.cpu.sdpa.decode_attention import MAX_DECODE_POSITIONS
from exo_cli.engine.inference.mlx.model_runner import Stage
from exo_cli.engine.inference.mlx.parallel.rank_timer import rank_timer
from exo_cli.engine.inference.mlx.self_checks import compare_arrays, describe_exception
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs
from exo_cli.engine.system.graph_options import NO_CAPTURE_VARIABLE, read_graph_options

_MAX_PROGRAMS = 48
"""Enough for the layers and the head at every batch size and draft length, and for the common prefill lengths."""
_MIN_LENGTH_STEP, _STEPS_PER_DOUBLING = 16, 8
_CAPTURE_MULTIPLIES = 400_000_000
"""The multiplications that take as long as capturing one layer."""
_MAX_STALE_ARENA_BYTES = 8 << 20
_CHECK_LENGTHS = (4, 1, 1)
_CHECK_TOLERANCE = Tolerance(RELATIVE_RMS, 0.1)
"""The error that rounding to int8 could explain."""
_CHECK_ATTEMPTS = 4
"""Real weights amplify that rounding beyond the tolerance on about one input in ten."""
_IMAGE_FIELDS = [field.name for field in dataclasses.fields(ImageInputs)]


class ModelReplayer:
    """Captures the methods of a `Stage` or `GenericModel`, in place. The model must already use the CPU kernels."""

    def __init__(self, adapter: Any, model: Any, all_reduce: SocketAllReduce | None = None) -> None:
        self._adapter = adapter
        self._model = model
        self._all_sum = partial(all_sum, all_reduce=all_reduce)
        self._arena = Arena()
        self._is_running_model = False
        self._is_sharded = False
        self._programs: dict[tuple[Any, ...], GraphProgram | None] = {}
        self._passed_check: dict[Forward, bool] = {}
        self._method_names: dict[Forward, str] = {}
        self._decode_methods: dict[Forward, Forward] = {}
        """Maps the prefill method to the decode method, which equals it on one position and continues its caches."""
        self._options = read_graph_options()
        matrices = [module.cpu_matmul.matrix for module in model.modules() if hasattr(module, "cpu_matmul")]
        self._n_weights = sum(matrix.experts * matrix.rows * matrix.columns for matrix in matrices)
        self.failures: list[str] = []
        """Why calls take the ordinary path."""

    def install(self) -> None:
        """Wrap the adapter's forward methods and output head so that they replay programs, if this CPU has float16."""
        if not converts_float16():
            self._report(CaptureError("this CPU cannot convert to float16"))
            return
        if not self._options.captures:  # The methods are still wrapped, so that all ranks use the same all-reduce.
            self._report(CaptureError(f"{NO_CAPTURE_VARIABLE} is set"), is_fallback=False)
        for name in ("forward_tokens", "forward_prompt", "forward_hidden"):
            if hasattr(self._adapter, name):
                setattr(self._adapter, name, self._wrap_layers(name))
        # `_wrap_layers` has registered each method. A prompt of one position can use the decode method's programs.
        methods_by_name = {name: forward for forward, name in self._method_names.items()}
        prefill, decode = methods_by_name["forward_prompt"], methods_by_name["forward_tokens"]
        self._decode_methods[prefill] = decode
        if isinstance(self._adapter, Stage):  # Override the method on this instance only.
            vars(self._adapter)["compute_logits"] = self._wrap_head(self._adapter.compute_logits)

    def _wrap_head(self, method: Callable[[mx.array], mx.array]) -> Callable[[mx.array], mx.array]:
        """Return a replacement for `compute_logits`, which passes on only the last position."""

        def forward(arrays: Sequence[Any], _caches: PromptCache) -> mx.array:
            return method(arrays[0])

        self._method_names[forward] = "compute_logits"
        return lambda hidden: self._dispatch(forward, [hidden if hidden.shape[1] == 1 else hidden[:, -1:]], [])

    def _wrap_layers(self, name: str) -> Callable[..., mx.array]:
        """Return a replacement for the adapter's method `name`. Image inputs become arguments, so a trace sees them."""
        method: Callable[[mx.array, PromptCache], mx.array] = getattr(self._adapter, name)

        def forward(arrays: Sequence[Any], caches: PromptCache) -> mx.array:
            x, *image = arrays
            self._adapter.image_inputs = ImageInputs(*image) if image else None
            return method(x, caches)

        def call(x: mx.array, caches: PromptCache) -> mx.array:
            if self._is_running_model:  # Another wrapped method is calling this one.
                return method(x, caches)
            image = self._adapter.image_inputs
            image_arrays = [getattr(image, field) for field in _IMAGE_FIELDS] if image else []
            try:
                return self._dispatch(forward, [x, *image_arrays], caches)
            finally:
                self._adapter.image_inputs = None

        self._method_names[forward] = name
        return call

    def _dispatch(self, forward: Forward, arrays: Sequence[Any], caches: PromptCache) -> mx.array:
        """Run a call as a program if possible, or else on the ordinary path.

        A method's first call compares both paths, and only a method that passes that check is ever replayed.
        """
        if arrays[0].shape[1] == 1:  # On one position, the prefill method equals the decode method.
            forward = self._decode_methods.get(forward, forward)
        if self._options.captures and forward not in self._passed_check:
            self._check_method(forward, example=arrays[0], has_caches=bool(caches))
        if self._passed_check.get(forward):
            out = self._replay(forward, arrays, caches, self._all_sum)
            if out is not None:
                rank_timer.mark_collectives_timed()
                return out
        with self._running_model(self._all_sum):
            return forward(arrays, caches)

    def _check_method(self, forward: Forward, example: mx.array, *, has_caches: bool) -> None:
        """Record whether a method's programs match the ordinary path, over one call and two decode steps after it."""
        decode = self._decode_methods.get(forward, forward)
        steps = forward, decode, decode
        self._passed_check[forward] = self._check_against_model(steps, example, has_caches=has_caches)
        if self._passed_check[forward]:  # The decode method was part of the check, so it needs none of its own.
            self._passed_check.setdefault(decode, True)
        if self._is_sharded:  # The check's programs skip all-reduces, so real calls must not use them.
            self._programs.clear()

    @contextmanager
    def _running_model(self, sum_ranks: Callable[..., mx.array]) -> Iterator[None]:
        """Mark the model's own code as running, with `sum_ranks` in place of MLX's all-reduce."""
        self._is_running_model = True
        try:
            with patches.replace_temporarily(mx.distributed, "all_sum", sum_ranks):
                yield
        finally:
            self._is_running_model = False

    def _replay(self, forward: Forward, arrays: Sequence[Any], caches: PromptCache, sum_ranks: Any) -> mx.array | None:
        """Run a call's program and return its output, capturing the program first if these shapes are new.

        Return None, without advancing the caches, if the capture failed or the layers' caches have different offsets.
        """
        leaves = list(iter_leaf_caches(caches))
        recurrent = []
        offsets = []
        for leaf in leaves:
            if is_recurrent(leaf):
                recurrent.append(leaf)
            else:
                offsets.append(getattr(leaf, "offset", None))

        # Pad a prompt with fillers. Only attention can ignore them, and images come with positions of their own.
        has_images = len(arrays) > 1
        can_pad = self._method_names[forward] == "forward_prompt" and not recurrent and not has_images
        n_fillers = self._count_fillers(arrays[0].shape, len(leaves)) if can_pad else 0
        if n_fillers:
            arrays = [mx.pad(arrays[0], [(0, 0), (n_fillers, 0)])]

        # Find or capture the program for these shapes of inputs and recurrent states.
        states = StateBuffers.find(recurrent)
        state_specs = states.specs if states else describe([state for leaf in recurrent for state in get_states(leaf)])
        key = forward, describe(arrays), tuple(map(type, leaves)), state_specs
        if key in self._programs:
            program = self._programs.pop(key)
        else:
            program = self._capture(forward, arrays, caches, sum_ranks)
        self._programs[key] = program  # The most recently used program comes last.

        # A program takes one offset for all layers, and would give the others wrong RoPE positions.
        offset = offsets[0] if offsets else 0
        has_unequal_offsets = isinstance(offset, int) and offsets.count(offset) != len(offsets)
        if program is None or has_unequal_offsets:
            if states is not None:
                states.is_private = False  # The ordinary path will use these arrays, so programs must not write them.
            return None
        mx.eval(arrays, offset)  # An error during NumPy's implicit evaluation would abort the process.
        inputs = [numpy_view(array) for array in arrays if array is not None]
        padded_offset = np.asarray(offset) - n_fillers  # The fillers take the positions before the first real one.
        return program.run([*inputs, padded_offset], leaves, recurrent, states, n_fillers)

    def _count_fillers(self, shape: Sequence[int], n_layers: int) -> int:
        """Return how many fillers round the length of prompts [B, L] up to a multiple that similar lengths share."""
        batch_size, length = shape
        if length <= MAX_DECODE_POSITIONS:
            return 0  # The prompts are short enough for the decode kernels.
        lower_power_of_two = 1 << (length.bit_length() - 1)
        length_step = max(_MIN_LENGTH_STEP, lower_power_of_two // _STEPS_PER_DOUBLING)
        max_filler_multiplies = batch_size * length_step * self._n_weights
        if max_filler_multiplies > n_layers * _CAPTURE_MULTIPLIES:
            return 0  # Computing the fillers could take longer than capturing a program for this length.
        return -length % length_step

    def _capture(
        self, forward: Forward, arrays: Sequence[Any], caches: PromptCache, sum_ranks: Any
    ) -> GraphProgram | None:
        """Trace a call and build its program. Report the reason and return None if that fails."""
        was_collecting = gc.isenabled()
        gc.disable()  # A capture creates enough objects for several collections, and almost no cycles.
        try:
            with self._running_model(sum_ranks):
                graph = trace(forward, arrays, caches)
            program = GraphProgram(push_down_slice(graph), self._arena)
        except Exception as error:  # Models fail in any way on arrays without values.
            self._report(error, is_fallback=len(arrays) == 1)  # A failure on images is not the model's fallback.
            program = None
        finally:
            if was_collecting:
                gc.enable()
        if program is not None and self._options.dump_dir is not None:
            dump_program(program, self._method_names[forward], self._options.dump_dir)
        self._evict_programs()
        return program

    def _evict_programs(self) -> None:
        """Drop the least recently used programs to make room for one, and any that pin a large, replaced arena."""
        kept = []
        for key, program in self._programs.items():
            if program is not None:
                has_stale_arena = program.memory is not self._arena.memory
                if has_stale_arena and program.memory.size > _MAX_STALE_ARENA_BYTES:
                    continue
            kept.append((key, program))
        max_kept = _MAX_PROGRAMS - 1
        self._programs = dict(kept[-max_kept:])  # The most recently used programs come last.

    def _check_against_model(
        self, steps: Sequence[Forward], example: mx.array, *, has_caches: bool, attempt: int = 0
    ) -> bool:
        """Return whether programs match the ordinary path when `steps` run in turn on random inputs.

        One of the last two steps must be within the tolerance, and both must be finite. A finite mismatch is retried
        with other inputs. A failure is reported. All-reduces are skipped, so other ranks take no part.
        """

        def skip_sum(x: mx.array, **_options: Any) -> mx.array:
            self._is_sharded = True  # Only a sharded model calls the all-reduce.
            return x

        program_caches = self._create_plain_caches() if has_caches else []
        ordinary_caches = self._create_plain_caches() if has_caches else []
        output_pairs = []
        attributes_by_step = []
        for forward, x in zip(steps, _create_inputs(example, attempt), strict=True):
            with self._running_model(skip_sum):
                expected = forward([x], ordinary_caches).astype(mx.float32)
                mx.eval(expected)  # This also evaluates constants that the model built lazily.
            actual = self._replay(forward, [x], program_caches, skip_sum)
            if actual is None:
                if not self.failures:  # A failed capture has already reported its own reason.
                    self._report(CaptureError("the caches of its layers have different lengths"))
                return False
            output_pairs.append((actual, expected))
            attributes_by_step.append(_list_attributes(self._model))

        # A near tie in an MoE router can spoil any one step, but state that a program misses spoils all later ones.
        comparisons = [compare_arrays(actual, expected, _CHECK_TOLERANCE) for actual, expected in output_pairs[-2:]]
        best, worst = sorted(comparisons, key=lambda comparison: comparison.error)
        both_differ = bool(best.reason)  # Only a failed comparison has a reason.
        is_finite = not math.isinf(worst.error)
        if both_differ and is_finite and attempt + 1 < _CHECK_ATTEMPTS:
            return self._check_against_model(steps, example, has_caches=has_caches, attempt=attempt + 1)
        if both_differ or not is_finite:
            self._report(CaptureError(f"a program differs from the model: {worst.reason}"))
            return False

        # If the last step replaced an attribute of the model, that is state which a program would not update.
        before_last_step, after_last_step = attributes_by_step[-2:]
        if list(map(id, after_last_step)) != list(map(id, before_last_step)):
            self._report(CaptureError("the model keeps state outside its caches"))
            return False
        return True

    def _create_plain_caches(self) -> PromptCache:
        """Return unquantized caches, because one value that rounds to another level could exceed the tolerance."""
        return list(map(get_plain_cache, self._adapter.new_cache()))

    def _report(self, error: Exception, *, is_fallback: bool = True) -> None:
        """Log why a call is not captured, once per reason. With `is_fallback`, also put it in the runner's status."""
        reason = str(error) if isinstance(error, CaptureError) else describe_exception(error)
        if reason not in self.failures:
            self.failures.append(reason)
            log_note("a forward pass runs without graph capture", reason)
        if is_fallback:
            report_fallback(FallbackKind.GRAPH_CAPTURE, reason)


def _create_inputs(example: mx.array, seed: int) -> Iterator[mx.array]:
    """Yield a random input for each of `_CHECK_LENGTHS`: tokens [1, L] or hidden states [1, L, D], like `example`."""
    random = np.random.default_rng(seed)
    for length in _CHECK_LENGTHS:
        shape = (1, length, *example.shape[2:])
        values = random.normal(size=shape) if example.ndim > 2 else random.integers(16, size=shape)
        yield mx.array(values, example.dtype)


def _list_attributes(model: Any) -> list[Any]:
    return [value for module in model.modules() for value in (*module.values(), *vars(module).values())]
