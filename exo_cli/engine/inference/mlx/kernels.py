"""The engine's only way into `exo_kernels`: the names that it uses, and the host that it gives the kernels.

Each name is loaded on first use. Most need llvmlite, which only a CPU runner on Linux has, and some compile on import.
"""

import ctypes
import os
import sys
import threading
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, override

from exo_cli.engine.inference.mlx.blas_symbols import find_blas_function
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.machine.cpu_threads import thread_limit
from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package
from exo_kernels.host import Host, set_host

_NAMES_BY_MODULE = {
    "exo_kernels.codegen.dot_products": ("host_instruction_set",),
    "exo_kernels.codegen.jit": ("Array", "aligned_zeros", "check_jit", "converts_float16", "find_build_entry"),
    "exo_kernels.codegen.saturation": ("MAX_FLOAT16", "has_saturated"),
    "exo_kernels.gemm.ggml_formats": ("BLOCK_FORMATS",),
    "exo_kernels.gemm.ggml_matrix": ("GgmlMatrix", "USUAL_FORMATS", "precompile_formats"),
    "exo_kernels.gemm.matmul": ("WeightMatrix", "precompile_kernels", "supports_module"),
    "exo_kernels.gemm.module_matmul": ("MatmulFuser", "ModuleMatmul"),
    "exo_kernels.gemm.panel_format": ("PANEL_ROWS",),
    "exo_kernels.graph.dump": ("format_program",),
    "exo_kernels.graph.elementwise": ("plan_function",),
    "exo_kernels.graph.last_position": ("push_down_slice",),
    "exo_kernels.graph.matmuls": ("record_lookup", "record_matmul"),
    "exo_kernels.graph.nodes": ("CacheBinding", "Graph", "Node"),
    "exo_kernels.graph.program": ("Arena", "GraphProgram"),
    "exo_kernels.graph.recurrent_state": ("StateBuffers", "StateSpec", "describe", "get_states", "set_states"),
    "exo_kernels.graph.row_operations": ("RowOperation", "compile_layer_norm", "compile_rms_norm", "compile_rope"),
    "exo_kernels.kernels": ("rms_norm", "swiglu"),
    "exo_kernels.random_kernel": ("uniform_at",),
    "exo_kernels.recurrent.scan": ("depthwise_conv", "scan"),
    "exo_kernels.recurrent.selective_scan": ("selective_scan",),
    "exo_kernels.runtime.all_reduce": ("RingLinks", "SealedAllReduce", "SocketAllReduce"),
    "exo_kernels.runtime.cipher_tasks": ("NativeCipher", "load_openssl"),
    "exo_kernels.runtime.operation": (
        "ArraySpec",
        "CaptureError",
        "Operation",
        "Step",
        "apply",
        "capture",
        "numpy_view",
    ),
    "exo_kernels.runtime.thread_pool": ("pool",),
    "exo_kernels.sdpa.attention": ("attention", "encoder_attention", "quantized_attention"),
    "exo_kernels.sdpa.attention_operands": ("LOG2_E",),
    "exo_kernels.sdpa.cache_buffers": ("Buffers",),
    "exo_kernels.sdpa.cached_attention": ("cached_attention",),
    "exo_kernels.sdpa.decode_attention": ("MAX_DECODE_POSITIONS",),
    "exo_kernels.sdpa.kv_format": ("EXTREME_LEVELS", "rotation_size"),
    "exo_kernels.sdpa.kv_quantization": ("quantize", "rotate"),
    "exo_kernels.sdpa.sparse_attention": ("attend_to_selected", "select_keys"),
}
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}

if TYPE_CHECKING:
    from exo_kernels.codegen.dot_products import host_instruction_set as host_instruction_set
    from exo_kernels.codegen.jit import Array as Array
    from exo_kernels.codegen.jit import aligned_zeros as aligned_zeros
    from exo_kernels.codegen.jit import check_jit as check_jit
    from exo_kernels.codegen.jit import converts_float16 as converts_float16
    from exo_kernels.codegen.jit import find_build_entry as find_build_entry
    from exo_kernels.codegen.saturation import MAX_FLOAT16 as MAX_FLOAT16
    from exo_kernels.codegen.saturation import has_saturated as has_saturated
    from exo_kernels.gemm.ggml_formats import BLOCK_FORMATS as BLOCK_FORMATS
    from exo_kernels.gemm.ggml_matrix import USUAL_FORMATS as USUAL_FORMATS
    from exo_kernels.gemm.ggml_matrix import GgmlMatrix as GgmlMatrix
    from exo_kernels.gemm.ggml_matrix import precompile_formats as precompile_formats
    from exo_kernels.gemm.matmul import WeightMatrix as WeightMatrix
    from exo_kernels.gemm.matmul import precompile_kernels as precompile_kernels
    from exo_kernels.gemm.matmul import supports_module as supports_module
    from exo_kernels.gemm.module_matmul import MatmulFuser as MatmulFuser
    from exo_kernels.gemm.module_matmul import ModuleMatmul as ModuleMatmul
    from exo_kernels.gemm.panel_format import PANEL_ROWS as PANEL_ROWS
    from exo_kernels.graph.dump import format_program as format_program
    from exo_kernels.graph.elementwise import plan_function as plan_function
    from exo_kernels.graph.last_position import push_down_slice as push_down_slice
    from exo_kernels.graph.matmuls import record_lookup as record_lookup
    from exo_kernels.graph.matmuls import record_matmul as record_matmul
    from exo_kernels.graph.nodes import CacheBinding as CacheBinding
    from exo_kernels.graph.nodes import Graph as Graph
    from exo_kernels.graph.nodes import Node as Node
    from exo_kernels.graph.program import Arena as Arena
    from exo_kernels.graph.program import GraphProgram as GraphProgram
    from exo_kernels.graph.recurrent_state import StateBuffers as StateBuffers
    from exo_kernels.graph.recurrent_state import StateSpec as StateSpec
    from exo_kernels.graph.recurrent_state import describe as describe
    from exo_kernels.graph.recurrent_state import get_states as get_states
    from exo_kernels.graph.recurrent_state import set_states as set_states
    from exo_kernels.graph.row_operations import RowOperation as RowOperation
    from exo_kernels.graph.row_operations import compile_layer_norm as compile_layer_norm
    from exo_kernels.graph.row_operations import compile_rms_norm as compile_rms_norm
    from exo_kernels.graph.row_operations import compile_rope as compile_rope
    from exo_kernels.kernels import rms_norm as rms_norm
    from exo_kernels.kernels import swiglu as swiglu
    from exo_kernels.random_kernel import uniform_at as uniform_at
    from exo_kernels.recurrent.scan import depthwise_conv as depthwise_conv
    from exo_kernels.recurrent.scan import scan as scan
    from exo_kernels.recurrent.selective_scan import selective_scan as selective_scan
    from exo_kernels.runtime.all_reduce import RingLinks as RingLinks
    from exo_kernels.runtime.all_reduce import SealedAllReduce as SealedAllReduce
    from exo_kernels.runtime.all_reduce import SocketAllReduce as SocketAllReduce
    from exo_kernels.runtime.cipher_tasks import NativeCipher as NativeCipher
    from exo_kernels.runtime.cipher_tasks import load_openssl as load_openssl
    from exo_kernels.runtime.operation import ArraySpec as ArraySpec
    from exo_kernels.runtime.operation import CaptureError as CaptureError
    from exo_kernels.runtime.operation import Operation as Operation
    from exo_kernels.runtime.operation import Step as Step
    from exo_kernels.runtime.operation import apply as apply
    from exo_kernels.runtime.operation import capture as capture
    from exo_kernels.runtime.operation import numpy_view as numpy_view
    from exo_kernels.runtime.thread_pool import pool as pool
    from exo_kernels.sdpa.attention import attention as attention
    from exo_kernels.sdpa.attention import encoder_attention as encoder_attention
    from exo_kernels.sdpa.attention import quantized_attention as quantized_attention
    from exo_kernels.sdpa.attention_operands import LOG2_E as LOG2_E
    from exo_kernels.sdpa.cache_buffers import Buffers as Buffers
    from exo_kernels.sdpa.cached_attention import cached_attention as cached_attention
    from exo_kernels.sdpa.decode_attention import MAX_DECODE_POSITIONS as MAX_DECODE_POSITIONS
    from exo_kernels.sdpa.kv_format import EXTREME_LEVELS as EXTREME_LEVELS
    from exo_kernels.sdpa.kv_format import rotation_size as rotation_size
    from exo_kernels.sdpa.kv_quantization import quantize as quantize
    from exo_kernels.sdpa.kv_quantization import rotate as rotate
    from exo_kernels.sdpa.sparse_attention import attend_to_selected as attend_to_selected
    from exo_kernels.sdpa.sparse_attention import select_keys as select_keys
else:  # A type checker that saw this would accept any name.

    def __getattr__(name: str) -> object:
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_MODULE_BY_NAME[name]), name)


def is_build_installed() -> bool:
    """Return whether the source on disk is still the build that the node started this runner with."""
    return _read_installed_build(n_modules=len(sys.modules)) == os.environ.get(BUILD_VARIABLE)


@lru_cache(maxsize=1)
def _read_installed_build(n_modules: int) -> str | None:
    """Read the build ID again only after an import, since that takes 10 ms and a cold load asks for every kernel."""
    return running_package().read_build()


class _RunnerHost(Host):
    """Takes the cache folder and the build from the environment that the node gives a runner."""

    @override
    def read_cache_file(self, name: str) -> bytes | None:
        directory = os.environ.get(KERNEL_CACHE_VARIABLE)
        return Path(directory, name).read_bytes() if directory else None

    @override
    def write_cache_file(self, name: str, data: bytes) -> None:
        if directory := os.environ.get(KERNEL_CACHE_VARIABLE):
            file = Path(directory, name)
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            temporary = file.with_suffix(f".{os.getpid()}-{threading.get_ident()}.tmp")
            atomic_write(file, data, temporary=temporary, mode=0o600)

    @override
    def get_build(self) -> str | None:
        return os.environ.get(BUILD_VARIABLE)

    @override
    def is_build_installed(self) -> bool:
        return is_build_installed()

    @override
    def get_thread_limit(self) -> int | None:
        return thread_limit.count

    @override
    def find_blas_function(self, name: str) -> ctypes._NamedFuncPointer | None:
        return find_blas_function(name)


set_host(_RunnerHost())
