"""Replace a model's forward passes with programs, each captured at the first call with its shapes.

To *capture* a call is to trace it and compile the trace into a native *program*. To *replay* is to run that program.
A call that cannot be captured runs the model's own Python code. So does every call of a method whose programs disagree
with that code in a first check, whose pass is cached on disk. A small model takes longer to capture than to prefill a
short prompt, so its prompts are padded on the left to lengths that share programs. The README of
`exo_kernels.graph` describes the compiler's passes.
"""

import dataclasses
import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.lib.numerics import RELATIVE_RMS, Tolerance
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.fallbacks import log_note, report_fallback
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, is_recurrent, iter_leaf_caches
from exo_cli.engine.inference.mlx.caches.quantized_cache import get_plain_cache
from exo_cli.engine.inference.mlx.cpu.all_reduce import all_sum
from exo_cli.engine.inference.mlx.cpu.capture.dump import dump_program
from exo_cli.engine.inference.mlx.cpu.capture.tracing import Forward, pause_gc, trace
from exo_cli.engine.inference.mlx.kernels import (
    MAX_DECODE_POSITIONS,
    Arena,
    CaptureError,
    GraphProgram,
    SocketAllReduce,
    StateBuffers,
    StateSpec,
    converts_float16,
    describe,
    find_build_entry,
    get_states,
    is_build_installed,
    numpy_view,
    push_down_slice,
)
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


class _CheckedStep(NamedTuple):
    """The outputs of one forward pass that ran both as a program and as the model's own code."""

    program_output: mx.array
    model_output: mx.array
    model_attributes: list[Any]
    """The attribute values of all the model's modules after the pass."""


class ModelReplayer:
    """Makes a model replay programs. The model must already use the CPU kernels.

    The *adapter* is the `Stage` or `GenericModel` through which exo calls the mlx-lm model. It has a *forward method*
    for prefill, one for decode, and perhaps one for hidden states. A `Forward` is such a method in traceable form. It
    takes the caches and a list of `arrays`: first the tokens or hidden states, and then any image inputs.
    """

    def __init__(
        self, adapter: Any, model: Any, all_reduce: SocketAllReduce | None = None, fingerprint: str | None = None
    ) -> None:
        """`fingerprint` identifies the weights and how they are loaded. Without it, no passed check is cached."""
        self._adapter = adapter
        self._model = model
        self._fingerprint = fingerprint
        self._sum_across_ranks = partial(all_sum, all_reduce=all_reduce)
        self._arena = Arena()
        self._is_running_model = False
        self._is_sharded = False
        self._programs: dict[tuple[Any, ...], GraphProgram | None] = {}
        """An LRU cache of programs, keyed by method and shapes. None records a failed capture."""
        self._matches_model: dict[Forward, bool] = {}
        """For each method tested so far, whether its programs gave the same results as the model's own code."""
        self._method_names: dict[Forward, str] = {}
        self._decode_methods: dict[Forward, Forward] = {}
        """Maps the prefill method to the decode method, which can stand in for prefill on a single position."""
        self._options = read_graph_options()
        matrices = [module.cpu_matmul.matrix for module in model.modules() if hasattr(module, "cpu_matmul")]
        self._n_weights = sum(matrix.experts * matrix.rows * matrix.columns for matrix in matrices)
        """The number of matmul weights, which is used to estimate the cost of padding a prompt."""
        self.failures: list[str] = []
        """The reasons why calls have run the model's own code instead of a program."""

    def install(self) -> None:
        """Wrap the adapter's forward methods and output head so that they replay programs.

        Programs need float16 instructions. On a CPU without them, report a fallback and wrap nothing.
        """
        cpu_supports_float16 = converts_float16()
        if not cpu_supports_float16:
            self._report(CaptureError("this CPU cannot convert to float16"))
            return
        is_capture_enabled = self._options.captures
        if not is_capture_enabled:
            # Log the user's choice, but go on. The wrappers also install exo's all-reduce, which the other ranks use.
            self._report(CaptureError(f"{NO_CAPTURE_VARIABLE} is set"), is_fallback=False)
        decode = self._wrap_forward_method("forward_tokens")
        prefill = self._wrap_forward_method("forward_prompt")
        self._decode_methods[prefill] = decode  # A prompt of one position can use the decode method's programs.
        if hasattr(self._adapter, "forward_hidden"):
            self._wrap_forward_method("forward_hidden")
        if isinstance(self._adapter, Stage):
            self._wrap_head("compute_logits")

    def _wrap_head(self, name: str) -> None:
        """Make the adapter's method `name`, which computes the logits of the last position, replay programs."""
        method: Callable[[mx.array], mx.array] = getattr(self._adapter, name)

        def forward(arrays: Sequence[Any], _caches: PromptCache) -> mx.array:
            """Call the original method. `_dispatch` requires this signature."""
            return method(arrays[0])

        def replacement(hidden: mx.array) -> mx.array:
            # Drop the earlier positions first, so that one program serves inputs of every length.
            last_position = hidden if hidden.shape[1] == 1 else hidden[:, -1:]
            return self._dispatch(forward, [last_position], caches=[])

        self._method_names[forward] = name  # Debug dumps of the method's programs carry this name.
        setattr(self._adapter, name, replacement)

    def _wrap_forward_method(self, name: str) -> Forward:
        """Make the adapter's forward method `name` replay programs. Return the original method in traceable form."""
        original_method: Callable[[mx.array, PromptCache], mx.array] = getattr(self._adapter, name)
        traceable_method = self._make_traceable(original_method)

        def wrapper(x: mx.array, caches: PromptCache) -> mx.array:
            if self._is_running_model:  # Another wrapped method is calling this one.
                return original_method(x, caches)
            image_inputs = self._adapter.image_inputs
            image_arrays = [getattr(image_inputs, field) for field in _IMAGE_FIELDS] if image_inputs else []
            try:
                return self._dispatch(traceable_method, [x, *image_arrays], caches)
            finally:  # Image inputs apply to a single forward pass.
                self._adapter.image_inputs = None

        self._method_names[traceable_method] = name
        setattr(self._adapter, name, wrapper)
        return traceable_method

    def _make_traceable(self, method: Callable[[mx.array, PromptCache], mx.array]) -> Forward:
        """Return a version of a forward method that takes image inputs as arguments, which a trace requires."""

        def forward(arrays: Sequence[Any], caches: PromptCache) -> mx.array:
            x, *image_arrays = arrays
            self._adapter.image_inputs = ImageInputs(*image_arrays) if image_arrays else None  # `method` reads this.
            return method(x, caches)

        return forward

    def _dispatch(self, forward: Forward, arrays: Sequence[Any], caches: PromptCache) -> mx.array:
        """Run the method `forward` as a program if possible, or else run the model's own Python code."""
        x = arrays[0]  # The tokens or hidden states.
        sequence_length = x.shape[1]
        # A prefill of one position is the same as a decode step, so it can use the decode method's programs.
        method = self._decode_methods.get(forward, forward) if sequence_length == 1 else forward
        is_capture_enabled = self._options.captures
        if is_capture_enabled and self._programs_match_model(method, example=x, has_caches=bool(caches)):
            out = self._replay(method, arrays, caches, self._sum_across_ranks)  # None if no program can run this call.
            if out is not None:
                rank_timer.mark_collectives_timed()  # Tell the timer that the program has timed all its all-reduces.
                return out
        with self._running_model(self._sum_across_ranks):  # The model uses our all-reduce instead of MLX's.
            return method(arrays, caches)

    def _programs_match_model(self, method: Forward, example: mx.array, *, has_caches: bool) -> bool:
        """Return whether a method's programs give the same results as the model's own code. Check only once."""
        if method in self._matches_model:
            return self._matches_model[method]
        # Check three calls in a row. Prefill is followed by two decode steps, and any other method just repeats.
        next_method = self._decode_methods.get(method, method)
        is_match = self._check_unless_cached([method, next_method, next_method], example, has_caches=has_caches)
        self._matches_model[method] = is_match
        if is_match:  # The check has also covered `next_method`.
            self._matches_model.setdefault(next_method, True)
        if self._is_sharded:  # The check has cached programs that skip all-reduces, so they cannot serve real calls.
            self._programs.clear()
        return is_match

    @contextmanager
    def _running_model(self, all_reduce_fn: Callable[..., mx.array]) -> Iterator[None]:
        """Mark the model's own code as running, with `all_reduce_fn` in place of MLX's all-reduce."""
        self._is_running_model = True
        try:
            with patches.replace_temporarily(mx.distributed, "all_sum", all_reduce_fn):
                yield
        finally:
            self._is_running_model = False

    def _replay(
        self, forward: Forward, arrays: Sequence[Any], caches: PromptCache, all_reduce_fn: Callable[..., mx.array]
    ) -> mx.array | None:
        """Run a call's program and return its output, capturing the program first if these shapes are new.

        Return None, without advancing the caches, if the capture failed or the layers' caches have different offsets.
        The caller must then run the model's own code.
        """
        layer_caches = list(iter_leaf_caches(caches))
        recurrent_caches, kv_offsets = _find_recurrent_caches_and_kv_offsets(layer_caches)
        n_pad_tokens = 0
        is_text_prompt = self._method_names[forward] == "forward_prompt" and not _has_images(arrays)
        if is_text_prompt and not recurrent_caches:  # Recurrent layers cannot ignore padding.
            [tokens] = arrays
            n_pad_tokens = self._count_pad_tokens(tokens.shape, n_layers=len(layer_caches))
            if n_pad_tokens:  # Pad on the left, so that similar lengths share a program.
                arrays = [mx.pad(tokens, [(0, 0), (n_pad_tokens, 0)])]

        state_buffers = StateBuffers.find(recurrent_caches)  # Programs update the recurrent states in these buffers.
        input_specs, cache_types = describe(arrays), tuple(map(type, layer_caches))
        state_specs = _describe_states(recurrent_caches, state_buffers)
        key = forward, input_specs, cache_types, state_specs
        if key in self._programs:
            program = self._programs.pop(key)
        else:
            program = self._capture(forward, arrays, caches, all_reduce_fn)
        self._programs[key] = program  # Reinsert at the end, because `_programs` is an LRU cache.

        # A program computes the RoPE positions of all layers from a single offset.
        if _are_offsets_unequal(kv_offsets) or program is None:
            if state_buffers is not None:  # The model's own code will share the buffers, so forbid updates in place.
                state_buffers.is_private = False
            return None
        inputs = _to_program_inputs(arrays, kv_offsets, n_pad_tokens)
        return program.run(inputs, layer_caches, recurrent_caches, states=state_buffers, n_fillers=n_pad_tokens)

    def _count_pad_tokens(self, shape: Sequence[int], n_layers: int) -> int:
        """Return how many padding tokens to add to prompts of `shape` [batch, length].

        Rounding lengths up lets similar prompts share one program. For example, lengths 97 to 112 all become 112.
        """
        batch_size, length = shape
        if length <= MAX_DECODE_POSITIONS:
            return 0  # The prompts are short enough for the decode kernels.
        lower_power_of_two = 1 << (length.bit_length() - 1)
        length_step = max(_MIN_LENGTH_STEP, lower_power_of_two // _STEPS_PER_DOUBLING)
        # Both costs are times, expressed as numbers of multiplications. A token takes at most one for each weight.
        max_padding_cost = batch_size * length_step * self._n_weights
        capture_cost = n_layers * _CAPTURE_MULTIPLIES
        if max_padding_cost > capture_cost:
            return 0  # Computing the padding could take longer than capturing a program for this exact length.
        return -length % length_step

    def _capture(
        self, forward: Forward, arrays: Sequence[Any], caches: PromptCache, all_reduce_fn: Callable[..., mx.array]
    ) -> GraphProgram | None:
        """Trace a call and build its program. Report the reason and return None if that fails."""
        try:
            with pause_gc():
                with self._running_model(all_reduce_fn):  # `all_reduce_fn` replaces MLX's all-reduce during the trace.
                    graph = trace(forward, arrays, caches)
                program = GraphProgram(push_down_slice(graph), self._arena)
        except Exception as error:  # Models fail in any way on arrays without values.
            # A failure with images concerns only that request, so do not show it as a fallback in the runner's status.
            self._report(error, is_fallback=not _has_images(arrays))
            program = None
        if program is not None and self._options.dump_dir is not None:
            dump_program(program, self._method_names[forward], self._options.dump_dir)
        self._evict_programs()
        return program

    def _evict_programs(self) -> None:
        """Drop the programs that waste memory, and then the least recently used ones until one more program fits."""
        kept = [(key, program) for key, program in self._programs.items() if not self._pins_large_stale_arena(program)]
        max_kept = _MAX_PROGRAMS - 1
        self._programs = dict(kept[-max_kept:])  # The most recently used programs come last.

    def _pins_large_stale_arena(self, program: GraphProgram | None) -> bool:
        """Return whether a program keeps alive large scratch memory that the shared arena has since reallocated."""
        if program is None:  # None marks a failed capture, which has no memory.
            return False
        return program.memory is not self._arena.memory and program.memory.size > _MAX_STALE_ARENA_BYTES

    def _check_unless_cached(self, methods: Sequence[Forward], example: mx.array, *, has_caches: bool) -> bool:
        """Run `_check_against_model`, unless it has passed for this build, CPU and fingerprint, on the same graphs.

        The check runs the model's own code, which may build attributes or evaluate constants that a trace needs. So a
        pass is not cached in the first case, and does not match the graphs of the next load in the second.
        """
        entry = find_build_entry(self._fingerprint, self._method_names[methods[0]]) if self._fingerprint else None
        hash_graphs = partial(self._hash_graphs, methods, example, has_caches=has_caches)
        checked_graphs = entry.load() if entry else None
        if checked_graphs is not None and checked_graphs == hash_graphs():
            return True
        attributes = _list_attributes(self._model)
        if not self._check_against_model(methods, example, has_caches=has_caches):
            return False
        has_built_attributes = not _are_identical(attributes, _list_attributes(self._model))
        if entry and not has_built_attributes and is_build_installed() and (graphs := hash_graphs()):
            entry.save(graphs)
        return True

    def _hash_graphs(self, methods: Sequence[Forward], example: mx.array, *, has_caches: bool) -> bytes | None:
        """Hash the operations and shapes that the check's first two calls trace to. Return None if a trace fails."""
        digest = hashlib.sha256()
        for method, x in zip(methods[:2], _create_inputs(example, seed=0), strict=False):
            try:
                with pause_gc(), self._running_model(all_reduce_fn=self._skip_all_reduce):
                    graph = trace(method, [x], self._create_plain_caches() if has_caches else [])
            except Exception:  # The check or a later capture reports the reason.
                return None
            for node in graph.nodes:
                digest.update(repr((node.name, [shape for _name, shape, _dtype in node.outputs])).encode())
        return digest.digest()

    def _check_against_model(self, methods: Sequence[Forward], example: mx.array, *, has_caches: bool) -> bool:
        """Return whether programs can replace the model's own code when `methods` run in turn. Report why if not.

        The outputs must match on random inputs, and the model must keep no state outside its caches. Rounding alone
        exceeds the tolerance on some inputs, so a mismatch is retried with other inputs.
        """
        for attempt in range(_CHECK_ATTEMPTS):
            results = self._run_programs_and_model(methods, example, has_caches=has_caches, seed=attempt)
            if results is None:
                return False
            comparisons = [
                compare_arrays(result.program_output, result.model_output, _CHECK_TOLERANCE) for result in results[-2:]
            ]
            best, worst = sorted(comparisons, key=lambda comparison: comparison.error)
            if math.isinf(worst.error):  # Rounding cannot explain an infinite error, so do not retry.
                break
            # It is enough that either of the last two results matches. A near tie in an MoE router can spoil a single
            # result, whereas a program that fails to update some state spoils both.
            if best.reason is None:  # Only a mismatch has a reason.
                return self._check_attributes_unchanged(before=results[-2], after=results[-1])
        self._report(CaptureError(f"a program differs from the model: {worst.reason}"))
        return False

    def _run_programs_and_model(
        self, methods: Sequence[Forward], example: mx.array, *, has_caches: bool, seed: int
    ) -> list[_CheckedStep] | None:
        """Run each method as a program and as the model's own code, on random inputs like `example`.

        Each result has both outputs and the model's attributes, in which the caller looks for state outside the caches.
        Report the reason and return None if a program cannot run.
        """
        program_caches = self._create_plain_caches() if has_caches else []
        model_caches = self._create_plain_caches() if has_caches else []
        results = []
        for method, x in zip(methods, _create_inputs(example, seed), strict=True):
            with self._running_model(all_reduce_fn=self._skip_all_reduce):  # Other ranks take no part in this test.
                model_output = method([x], model_caches).astype(mx.float32)
                mx.eval(model_output)  # This also evaluates constants that the model built lazily.
            program_output = self._replay(method, [x], program_caches, all_reduce_fn=self._skip_all_reduce)
            if program_output is None:  # Either the capture failed, or the layers' caches have different lengths.
                has_reported_failure = bool(self.failures)  # A failed capture has already reported its own reason.
                if not has_reported_failure:
                    self._report(CaptureError("the caches of its layers have different lengths"))
                return None
            results.append(_CheckedStep(program_output, model_output, _list_attributes(self._model)))
        return results

    def _skip_all_reduce(self, x: mx.array, **_options: Any) -> mx.array:
        """Stand in for an all-reduce by returning x. Also note that the model is sharded, since it called one."""
        self._is_sharded = True
        return x

    def _check_attributes_unchanged(self, before: _CheckedStep, after: _CheckedStep) -> bool:
        """Return whether the model's attributes are the same objects after two consecutive steps. Report it if not."""
        # An attribute that a forward pass replaces is state which a program would not update.
        if not _are_identical(before.model_attributes, after.model_attributes):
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


def _has_images(arrays: Sequence[Any]) -> bool:
    """Return whether a call's arguments include image inputs, which follow the tokens or hidden states."""
    return len(arrays) > 1


def _find_recurrent_caches_and_kv_offsets(layer_caches: Sequence[Any]) -> tuple[list[Any], list[Any]]:
    recurrent_caches = []
    kv_offsets = []
    for cache in layer_caches:
        if is_recurrent(cache):
            recurrent_caches.append(cache)
        else:  # A cache of an unsupported type may have no offset. Its capture will fail later.
            kv_offsets.append(getattr(cache, "offset", None))
    return recurrent_caches, kv_offsets


def _are_offsets_unequal(offsets: list[Any]) -> bool:
    """Return whether KV caches have different integer offsets. A batch's offsets are arrays, and are not compared."""
    if not offsets or not isinstance(offsets[0], int):
        return False
    return offsets.count(offsets[0]) != len(offsets)


def _to_program_inputs(arrays: Sequence[Any], kv_offsets: Sequence[Any], n_pad_tokens: int) -> list[Any]:
    """Return a call's arrays in NumPy, followed by the position at which the padded input starts in the sequence."""
    offset = kv_offsets[0] if kv_offsets else 0  # All layers have the same offset.
    mx.eval(arrays, offset)  # An error during NumPy's implicit evaluation would abort the process.
    inputs = [numpy_view(array) for array in arrays if array is not None]
    return [*inputs, np.asarray(offset) - n_pad_tokens]


def _describe_states(recurrent_caches: Sequence[Any], buffers: StateBuffers | None) -> tuple[StateSpec, ...]:
    """Return the shape and type of each recurrent state. The states' `buffers`, if any, have cached the result."""
    if buffers is not None:
        return buffers.specs
    return describe([state for cache in recurrent_caches for state in get_states(cache)])


def _create_inputs(example: mx.array, seed: int) -> Iterator[mx.array]:
    """Yield a random input for each of `_CHECK_LENGTHS`: tokens [1, L] or hidden states [1, L, D], like `example`."""
    random = np.random.default_rng(seed)
    for length in _CHECK_LENGTHS:
        shape = (1, length, *example.shape[2:])
        values = random.normal(size=shape) if example.ndim > 2 else random.integers(16, size=shape)
        yield mx.array(values, example.dtype)


def _are_identical(left: list[Any], right: list[Any]) -> bool:
    return list(map(id, left)) == list(map(id, right))


def _list_attributes(model: Any) -> list[Any]:
    return [value for module in model.modules() for value in (*module.values(), *vars(module).values())]
