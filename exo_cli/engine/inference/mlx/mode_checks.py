"""Compares the mode in which this process computes with the one that placement assumed, and reports the fallbacks."""

import sys
from importlib.util import find_spec
from typing import Any

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.inference import EngineConfig
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.system.software.installation import cpu_kernels_install_command

_MIN_MISSED_FRACTION = 0.02
"""MLX takes many times longer per weight, so even this much shows in the speed."""
_MATRIX_NAMES = ("weight", "ggml_bytes")


def check_device(config: EngineConfig) -> None:
    """Report a fallback if this process lacks the GPU, the CPU kernels or the OpenBLAS that placement assumed."""
    if device.on_gpu():
        return
    if config.resources.has_reserved_gpu:
        report_fallback(FallbackKind.GPU, "MLX found a GPU when the node was set up, but finds none now")
        return
    # The CPU kernels are only for Linux. A Mac uses its CPU only if --device says so.
    expects_cpu_kernels = sys.platform == "linux" and device.wants_cpu_kernels()
    if not expects_cpu_kernels:
        return
    if fault := device.find_kernel_fault():
        report_fallback(FallbackKind.CPU_KERNELS, fault, cpu_kernels_install_command())
    elif not device.openblas_preloaded():
        is_installed = find_spec("scipy_openblas32") is not None
        cause = "its library cannot be prepared or preloaded" if is_installed else "scipy-openblas32 is not installed"
        remedy = Hint("exo node logs", "has the error") if is_installed else cpu_kernels_install_command()
        report_fallback(FallbackKind.BLAS, cause, remedy)


def check_matmul_kernels(model: Any) -> None:
    """Report a fallback if a noticeable fraction of a model's matrices, by bytes, did not get the CPU kernels."""
    modules = [module for module in model.modules() if _has_matrix(module)]
    # A matrix is either a `weight`, or a GGUF file's quantized blocks (`ggml_bytes`), which always get a kernel.
    total_bytes = sum(module[name].nbytes for module in modules for name in _MATRIX_NAMES if name in module)
    # Embeddings, which have `as_linear`, need no kernel, because looking up rows is just as fast in MLX.
    missed = [module for module in modules if not hasattr(module, "cpu_matmul") and not hasattr(module, "as_linear")]
    fraction = sum(module.weight.nbytes for module in missed) / max(1, total_bytes)
    if fraction > _MIN_MISSED_FRACTION:
        largest = max(missed, key=lambda module: module.weight.nbytes)
        example = f"{type(largest).__name__} {'x'.join(map(str, largest.weight.shape))}"
        cause = f"no kernel fits the shape or format of {fraction:.0%} of its weights, such as {example}"
        report_fallback(FallbackKind.MATMUL_KERNELS, cause)


def _has_matrix(module: Any) -> bool:
    """Return whether a module holds a weight matrix, as linear layers, experts and embeddings do."""
    is_quantized_or_quantizable = "scales" in module or hasattr(module, "to_quantized")
    return is_quantized_or_quantizable and any(name in module for name in _MATRIX_NAMES)


def check_instruction_set() -> None:
    """Report a CPU that is too old for the integer matmul kernels."""
    from exo_cli.engine.inference.mlx.kernels import host_instruction_set

    if host_instruction_set() is None:
        cause = "this CPU has neither AVX2 nor Arm's dot product instructions"
        report_fallback(
            FallbackKind.MATMUL_KERNELS, cause, Hint("lscpu", "in a virtual machine, pass the host's CPU through")
        )
