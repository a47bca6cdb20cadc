"""Read llama.cpp's log: the cause of a failed load, a fallback or a crash, and the sizes of its buffers."""

import re
from collections.abc import Sequence

from exo_cli.engine.core.failure_causes import NEEDS_NEWER_LLAMACPP, Defect, FailureCause, find_shortage
from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.fallbacks import report_fallback

_GPU_ERROR_REASON = r"(CUDA|ROCm|HIP) error: "
"""Another thread prints this line, so it may follow that of the abort, which has no reason."""
_LOAD_FAILURES = (
    # The first pattern that any line matches decides. Only `load_failed` is retried.
    ("no_backend", r"RPC server version mismatch"),
    ("load_failed", r"(unable|failed) to allocate \S+ buffer"),  # Only this names the device.
    ("load_failed", r"(unable|failed) to allocate|out of memory|OutOf\w+Memory|bad_alloc|invalid device"),
    ("load_failed", _GPU_ERROR_REASON),
    ("no_backend", r"invalid argument: -|error while handling argument|error while loading shared|not loaded: "),
    ("unsupported_model", r"unknown (model architecture|pre-tokenizer|tokenizer|projector)|invalid ggml type"),
    ("unsupported_model", r"cache type .* does not divide|cache (quantization )?requires|was requested, but this"),
    ("unsupported_model", r"failed to create MTP context"),
    ("bad_model", r"missing tensor|tensor '.*' not found|wrong (shape|number of tensors|type|array length)"),
    ("bad_model", r"key not found|not within the file bounds|mismatch between text model|unable to find tensor"),
    ("bad_model", r"error loading model (hyperparameters|vocabulary)|invalid magic"),
    ("load_failed", r"error loading model|GGML_ASSERT|what\(\)"),
    ("load_failed", r"(?i)error|fail"),
)
_CRASH = re.compile(r"GGML_ASSERT|\.(c|cc|cpp|cu|cuh|h|m):\d+: |what\(\)|(CUDA|ROCm|HIP) error|Error(DeviceLost|OutOf)")
_NO_GPU = re.compile(r"no usable GPU found")
_NO_SPECULATION = re.compile(r"speculative decoding not supported|failed to initialize speculative decoding")
_LINE_PREFIX = re.compile(r"^(?:[\d.]+ )?(?:[EWID] )?(?:srv +)?(?:\w+: )*(?:error loading model: )?(?:/\S+/)?")
_INFO_LINE = re.compile(r"(?:[\d.]+ )?I ")
_BUFFER = re.compile(
    r"\b(?P<function>\w+): +(?P<device>\S+) +(?:\w[\w ]* buffer|MoE cache) size = +(?P<mib>\d{1,9}\.\d+) MiB"
)
_NEW_CONTEXT = "constructing llama_context"
_SHARED_BUFFER = "sharing the compute buffers of the parent context"
_CACHE_IN_GRAPH = "look up and fill the cache within the graph"
_MAX_CAUSE_CHARACTERS = 300


def load_error(subject: str, lines: Sequence[str], fallback: str, signal: int | None = None) -> EngineError:
    """Return a failed load's error, quoting the log or else `fallback`. Its code says whether a retry can help.

    `signal` is the one that killed the server, if any.
    """
    prefix = f"llama.cpp cannot load {subject}"
    lines = [line for line in lines if not _INFO_LINE.match(line)]  # These quote the model's metadata.
    for code, pattern in _LOAD_FAILURES:
        for line in lines:
            if not re.search(pattern, line):
                continue
            message = f"{prefix}: {_shorten(line)}"
            if code == "unsupported_model" and "unknown" in line:  # as in "unknown tokenizer"
                return EngineError(f"{message}; {NEEDS_NEWER_LLAMACPP}", code, defect=Defect.OLD_LLAMACPP)
            return EngineError(message, code, signal=signal)
    return EngineError(f"{prefix}: {fallback}", "load_failed", signal=signal)


def report_load_fallbacks(lines: Sequence[str], *, expects_gpu: bool, speculates: bool) -> None:
    """Report a fallback if the log of a successful load shows that an expected GPU or speculation is not in use."""
    for kind, is_expected, pattern in (
        (FallbackKind.GPU, expects_gpu, _NO_GPU),
        (FallbackKind.SPECULATION, speculates, _NO_SPECULATION),
    ):
        if not is_expected:
            continue
        if line := next(filter(pattern.search, lines), None):
            report_fallback(kind, f"llama.cpp says: {_shorten(line)}")


def report_slow_expert_cache(lines: Sequence[str]) -> None:
    """Report a fallback unless a load's log shows that the GPU handles the expert cache without the CPU."""
    if not any(_CACHE_IN_GRAPH in line for line in lines):
        cause = "llama.cpp could not pin the experts in RAM, or the GPU cannot read their format there"
        report_fallback(FallbackKind.EXPERT_CACHE, cause)


def count_buffer_bytes(lines: Sequence[str], devices: Sequence[str]) -> tuple[int, ...]:
    """Return the total size of each device's buffers, apart from mapped files, or () if a load's log names none."""
    sizes = tuple(_count_device_bytes(lines, device) for device in devices)
    return sizes if any(sizes) else ()


def _count_device_bytes(lines: Sequence[str], device: str) -> int:
    """Sum a device's buffers.

    A model and its draft head each have a context with a compute buffer, unless the head shares the model's. A context
    logs that buffer when it is created. It logs it again with every later reservation, without saying which context it
    is, so such a line can only show that the largest has grown.
    """
    other_bytes = 0
    compute_sizes = list[int]()
    is_new_buffer = True
    for line in lines:
        if _NEW_CONTEXT in line:
            is_new_buffer = True
        elif _SHARED_BUFFER in line:
            is_new_buffer = False
        match = _BUFFER.search(line)
        if match is None or match["device"] != device:
            continue
        size_bytes = int(float(match["mib"]) * (1 << 20))
        if match["function"] != "sched_reserve":
            other_bytes += size_bytes
        elif is_new_buffer:
            compute_sizes = sorted([*compute_sizes, size_bytes])
            is_new_buffer = False
        else:
            compute_sizes[-1:] = [max([size_bytes, *compute_sizes])]
    return other_bytes + sum(compute_sizes)


def find_gpu_shortage(message: str, lines: Sequence[str]) -> str | None:
    """Return the line that shows that a request failed because a GPU ran out of memory, or None.

    `message` is the error that the server returned for the request, and `lines` is the server's log. Both are searched.
    """
    # Other kinds of error may quote the client's request, whose text could be mistaken for an out-of-memory report.
    is_compute_error = message.startswith(("decode() failed", "Compute error"))
    if not is_compute_error:
        return None
    for line in (message, *lines):
        shortage = find_shortage(line)
        if shortage and shortage.cause is FailureCause.DEVICE_MEMORY:
            return line.strip()[:_MAX_CAUSE_CHARACTERS]
    return None


def find_crash_cause(lines: Sequence[str]) -> str | None:
    """Return the failed assertion, exception or GPU error. Other lines may quote a request."""
    causes = [_shorten(line) for line in lines if _CRASH.search(line) and not line.startswith("#")]
    reasons = [cause for cause in causes if re.search(_GPU_ERROR_REASON, cause) or find_shortage(cause)]
    return next(iter(reasons or causes), None)


def _shorten(line: str) -> str:
    return _LINE_PREFIX.sub("", line.strip())[:_MAX_CAUSE_CHARACTERS]
