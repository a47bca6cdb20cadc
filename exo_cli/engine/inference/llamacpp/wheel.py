"""The backend that needs no set-up: the xllamacpp wheel's server, in this process."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.placement.gguf_drafts import LOOKUP_DRAFT_TOKENS, count_draft_tokens
from exo_cli.engine.inference import Cancelled, EngineError, patches
from exo_cli.engine.inference.llamacpp import settings as constants
from exo_cli.engine.inference.llamacpp.backend import Backend
from exo_cli.engine.inference.llamacpp.process import build_abort_environment
from exo_cli.engine.inference.llamacpp.server_log import load_error
from exo_cli.engine.inference.llamacpp.settings import ServerSettings
from exo_cli.engine.inference.llamacpp.wheel_devices import list_wheel_devices

if TYPE_CHECKING:
    import xllamacpp

_LOG_DELAY_SECONDS, _TEE_EXIT_SECONDS = 0.2, 2.0


class WheelBackend(Backend):
    """Only starts the server. Its socket serves more than the bindings do, and this build has llguidance."""

    enforces_grammars = True
    _server: xllamacpp.Server | None = None

    def start(self, cancelled: Cancelled) -> None:
        """Start the server, which blocks until the model is loaded. Its stderr explains a failure or a fallback."""
        os.environ.update(build_abort_environment())
        try:
            import xllamacpp
        except ImportError as error:
            message = f"llama.cpp is missing ({error}): exo engine install"
            raise EngineError(message, "no_backend", cause=FailureCause.INSTALLATION) from error
        patches.require_pinned_version("xllamacpp")
        params = build_params(self.settings)
        params.hostnames = [str(self.folder.socket_path)]
        params.slot_save_path = f"{self.folder.path}/"
        log = self.folder.path / "load.log"
        try:
            with _copy_stderr(log):
                self._server = xllamacpp.Server(params)
        except RuntimeError as error:
            lines = log.read_text(errors="replace").splitlines()
            raise load_error(self.settings.file_names, lines, str(error)) from error
        self._report_fallbacks(log.read_text(errors="replace").splitlines())

    def close(self) -> None:
        self._server = None
        super().close()


def build_params(settings: ServerSettings) -> xllamacpp.CommonParams:
    """Return the wheel's server options, which match the command line that `server_arguments` gives llama-server.

    `_select_devices` raises EngineError if the wheel cannot use the planned GPUs.
    """
    import xllamacpp

    params = xllamacpp.CommonParams()
    plan = settings.plan
    params.model.path = str(settings.model_path)
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = settings.threads
    params.n_parallel = plan.n_slots
    params.kv_unified = True
    params.n_ctx = plan.cache_tokens
    params.kv_unified_per_slot = settings.context_tokens
    params.n_batch = settings.logical_batch_tokens
    params.n_ubatch = plan.batch_tokens
    params.cache_type_k = params.cache_type_v = getattr(xllamacpp.ggml_type, f"GGML_TYPE_{settings.cache_type.upper()}")
    params.flash_attn_type = xllamacpp.llama_flash_attn_type.LLAMA_FLASH_ATTN_TYPE_ENABLED
    params.cache_ram_mib = 0  # exo's own prefix cache replaces the server's.
    params.n_ctx_checkpoints = settings.n_server_checkpoints
    params.fit_params = False
    params.warmup = False
    params.ui = False
    params.endpoint_slots = False
    params.verbosity = constants.LOG_LEVEL_ERROR
    params.n_threads_http = plan.n_slots + 1  # One thread per slot's stream, and one for calls such as /tokenize.
    params.special = True  # Emit special tokens as text, for exo's output parser.
    # exo renders prompts itself, so this template is never used. It replaces the model's template, because the server
    # refuses to start with a template that it cannot parse.
    params.chat_template = "chatml"
    params.use_jinja = False
    pages_weights_from_disk = plan.mapped_bytes > 0  # These weights have no RAM reserved.
    params.no_extra_bufts = pages_weights_from_disk  # Turns off repacking, which would copy the weights into RAM.
    modes = xllamacpp.llama_load_mode
    if not settings.maps_file:
        params.load_mode = modes.LLAMA_LOAD_MODE_NONE
    elif pages_weights_from_disk:
        params.load_mode = modes.LLAMA_LOAD_MODE_MMAP
    else:
        params.load_mode = modes.LLAMA_LOAD_MODE_AUTO
    params.no_op_offload = settings.is_looped
    if settings.has_lazy_table:
        params.lazy_mode = xllamacpp.llama_lazy_mode.LLAMA_LAZY_MODE_ON
    if settings.tensor_override:
        params.tensor_buft_overrides = settings.tensor_override
    if plan.expert_cache_bytes:
        params.moe_cache_size = plan.expert_cache_bytes
    if settings.expert_cpu_percent:
        raise EngineError("the xllamacpp wheel cannot follow --expert-cpu-share: run exo engine install", "no_backend")
    if settings.projector_path:
        params.mmproj.path = str(settings.projector_path)
        params.mmproj_use_gpu = not settings.is_cpu_only
        if settings.first_device:
            params.mmproj_device = settings.first_device
    if settings.pooling:
        params.embedding = True
        params.pooling_type = getattr(xllamacpp.llama_pooling_type, f"LLAMA_POOLING_TYPE_{settings.pooling.upper()}")
    if settings.gpu_layers is not None:
        _select_devices(params, settings.gpu_layers)
    if settings.speculates:
        _configure_speculation(params, settings)
    return params


def _select_devices(params: xllamacpp.CommonParams, gpu_layers: dict[str, int]) -> None:
    """Put the layers on the planned GPUs. Raises EngineError if the wheel lacks one, or has them in another order."""
    from xllamacpp import llama_split_mode

    devices = list_wheel_devices() if gpu_layers else []
    # llama.cpp ignores integrated GPUs if there are others.
    discrete = [device for device in devices if not device["is_integrated"]]
    names = [str(device["name"]) for device in discrete or devices]
    planned_in_wheel_order = [name for name in names if name in gpu_layers]
    if planned_in_wheel_order != list(gpu_layers):
        planned = ", then ".join(gpu_layers)
        available = ", ".join(names) or "none"
        reason = f"the xllamacpp wheel cannot use {planned}: its devices are {available}"
        raise EngineError(f"{reason}; start the node with --llama-server llama-server", "no_backend")
    params.n_gpu_layers = sum(gpu_layers.values())
    # The bindings take no device list. Several GPUs are selected by their shares, and a single one as the main GPU.
    if len(gpu_layers) > 1:
        params.tensor_split = [float(gpu_layers.get(name, 0)) for name in names]
        return
    params.split_mode = llama_split_mode.LLAMA_SPLIT_MODE_NONE
    if gpu_layers:
        [only_gpu] = gpu_layers
        params.main_gpu = names.index(only_gpu)
    else:
        params.main_gpu = -1  # the CPU


def _configure_speculation(params: xllamacpp.CommonParams, settings: ServerSettings) -> None:
    """Turn on the sources of drafts: prompt lookup (n-grams), a draft model or a head."""
    from xllamacpp import common_speculative_type

    lookup = params.speculative.ngram_simple
    draft = params.speculative.draft
    lookup.size_n = lookup.size_m = LOOKUP_DRAFT_TOKENS
    if settings.draft_type is not None:
        draft.mparams.path = str(settings.draft_path or "")
        draft.n_max = count_draft_tokens(settings.draft_head)
        draft.p_min = settings.min_draft_probability
        draft.cpuparams.n_threads = draft.cpuparams_batch.n_threads = settings.threads
        draft.n_gpu_layers = 0 if settings.is_cpu_only else constants.ALL_LAYERS
        n_planned_gpus = len(settings.gpu_layers or ())
        if n_planned_gpus > 1:  # With a single GPU, the draft model follows `main_gpu`.
            draft.devices = settings.first_device
    names = (name.upper().replace("-", "_") for name in settings.speculation_types)
    params.speculative.types = [getattr(common_speculative_type, f"COMMON_SPECULATIVE_TYPE_{name}") for name in names]


@contextmanager
def _copy_stderr(file: Path) -> Iterator[None]:
    """Copy file descriptor 2 to `file` too. Unlike a thread, `tee` keeps the last output of a library that aborts."""
    original_stderr = os.dup(2)
    tee = subprocess.Popen(["tee", file], stdin=subprocess.PIPE, stdout=original_stderr)
    assert tee.stdin is not None, "started with a pipe"
    with tee.stdin as pipe:
        os.dup2(pipe.fileno(), 2)
    try:
        yield
    except RuntimeError:
        time.sleep(_LOG_DELAY_SECONDS)  # llama.cpp logs from another thread.
        raise
    finally:
        os.dup2(original_stderr, 2)
        os.close(original_stderr)
        with suppress(subprocess.TimeoutExpired):  # A driver may keep a copy of the pipe.
            tee.wait(_TEE_EXIT_SECONDS)
