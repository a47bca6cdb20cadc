"""Readable listings of captured programs. `README.md` explains the notation."""

import itertools
from collections.abc import Sequence

import mlx.core as mx

from exo_kernels.graph.program import GraphProgram
from exo_kernels.graph.views import Buffer, View
from exo_kernels.runtime.operation import Step


def format_program(program: GraphProgram, method_name: str) -> str:
    """List a program's operation calls in order, and then its buffers. No array's values appear.

    Each call runs as a list of steps. A step is either a Python function or a round of parallel native tasks.
    """
    names = _name_buffers(program)

    def format_views(views: Sequence[View]) -> str:
        return ", ".join(_format_view(view, names[view.buffer]) for view in views)

    steps_by_call = program.steps
    steps = [step for call_steps in steps_by_call for step in call_steps]
    n_python_steps = sum(callable(step) for step in steps)
    lines = [
        f"{method_name}({format_views(program.inputs)}) -> {format_views([program.output])}",
        f"operations: {len(program.calls)}, rounds: {len(steps) - n_python_steps}, Python steps: {n_python_steps}, "
        f"arena: {program.arena_bytes} bytes",
        "",
    ]
    for index, (call, call_steps) in enumerate(zip(program.calls, steps_by_call, strict=True)):
        cache = "" if call.cache_index is None else f" on cache {call.cache_index}"
        lines += [
            f"{index:<5}{call.operation.describe()}{cache}",
            f"       in      {format_views(call.inputs)}".rstrip(),
            f"       out     {format_views(call.outputs)}",
            f"       rounds  {', '.join(map(_format_step, call_steps))}",
        ]
    lines += ["", f"{'buffer':<8}{'bytes':>10}{'padding':>10}  location"]
    for buffer, name in names.items():
        lines.append(f"{name:<8}{buffer.size_bytes:>10}{buffer.padding_bytes:>10}  {_locate(buffer, program)}")
    return "\n".join(lines) + "\n"


def _name_buffers(program: GraphProgram) -> dict[Buffer, str]:
    """Number the temporaries (t), constants (c) and recurrent states (s), each in the order of first use."""
    arguments = [view for call in program.calls for view in (*call.inputs, *call.outputs)]
    counters = {prefix: itertools.count() for prefix in "tcs"}
    names: dict[Buffer, str] = {}
    for view in (*program.inputs, *arguments, program.output):
        buffer = view.buffer
        if buffer in names:
            continue
        if buffer.is_temporary:
            prefix = "t"
        elif buffer.state_index is None:
            prefix = "c"
        else:
            prefix = "s"
        names[buffer] = f"{prefix}{next(counters[prefix])}"
    return names


def _locate(buffer: Buffer, program: GraphProgram) -> str:
    if buffer.is_temporary:
        return f"arena+{program.offsets[buffer]}"
    return "constant" if buffer.state_index is None else f"recurrent state {buffer.state_index}"


def _format_view(view: View, name: str) -> str:
    offset = f"+{view.offset}" if view.offset else ""
    strides = "" if view.is_contiguous else f"/{_format_axes(view.strides)}"
    return f"{name}{offset}:{_format_dtype(view.dtype)}{_format_axes(view.shape)}{strides}"


def _format_axes(sizes: Sequence[int]) -> str:
    return f"[{','.join(map(str, sizes))}]"


def _format_dtype(dtype: mx.Dtype) -> str:
    return str(dtype).removeprefix("mlx.core.")


def _format_step(step: Step) -> str:
    if callable(step):
        return "Python"
    return "1 task" if len(step) == 1 else f"{len(step)} tasks"
