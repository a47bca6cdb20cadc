"""Size a loaded server's prefix cache, and open its tiers."""

from collections.abc import Sequence
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.inference import EngineConfig
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.llamacpp.backend import Backend
from exo_cli.engine.inference.llamacpp.checkpoints import CheckpointRules
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates, fingerprint_server
from exo_cli.engine.inference.llamacpp.settings import ServerSettings
from exo_cli.engine.inference.llamacpp.slot_files import SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotPool
from exo_cli.engine.inference.model_files import read_gguf_headers

_CPU_COPY_SPEEDUP, _SPLIT_COPY_SPEEDUP, _GPU_COPY_SPEEDUP = 256, 32, 16
"""In a split, most of a state crosses the network. A GPU prefills quickly, and its states cross the bus."""
_TOKEN_BYTES, _HEADER_BYTES = 32, 4096
"""What a slot file holds besides keys, values and states."""
_STOP_TOKENS = 32
"""A stop adds a small batch and two checkpoints."""


def create_slot_pool(backend: Backend, config: EngineConfig, card: ModelCard, files: Sequence[Path]) -> SlotPool:
    """Return the slot pool, with its RAM and disk tiers, for a server that has loaded `files`."""
    plan = backend.settings.plan
    shape = _describe_cache(backend.settings, GgufMemory.for_plan(config.instance, card, plan))
    disk = None
    if config.prefixes_folder is not None:
        directory = config.prefixes_folder / fingerprint_server(files, read_state_format(backend))
        disk = DiskStates(CacheFiles(directory, config.prefixes_bytes), is_trimmable=shape.is_trimmable)
    table = SlotTable(shape, plan.prompt_cache_bytes, has_disk=disk is not None)
    return SlotPool(table, SlotFiles(backend.client, backend.folder), disk)


def read_state_format(backend: Backend) -> list[object]:
    """Return the build and the settings for which a server's saved states are valid."""
    settings = backend.settings
    state_format = [backend.client.call("/props").get("build_info"), settings.cache_type]
    if _has_long_rope(settings.model_path):  # The cache's size selects the RoPE factors, which affect saved keys.
        state_format.append(settings.plan.cache_tokens)
    return state_format


def _describe_cache(settings: ServerSettings, memory: GgufMemory) -> CacheShape:
    plan = settings.plan

    def count_bytes(n_tokens: int, n_checkpoints: int) -> int:
        state_bytes = memory.sequence_bytes(n_tokens, settings.draft_head)
        checkpoints_bytes = n_checkpoints * memory.checkpoint_bytes(n_tokens)
        return _HEADER_BYTES + _TOKEN_BYTES * n_tokens + state_bytes + checkpoints_bytes

    copy_speedup, stop_tokens = _GPU_COPY_SPEEDUP, _STOP_TOKENS
    if settings.remote_layers:  # A stop drains the pipeline, and so does its checkpoint one batch earlier.
        copy_speedup, stop_tokens = _SPLIT_COPY_SPEEDUP, 2 * plan.batch_tokens
    elif settings.is_cpu_only:
        copy_speedup = _CPU_COPY_SPEEDUP
    return CacheShape(
        n_slots=plan.n_slots,
        cache_tokens=plan.cache_tokens,
        is_trimmable=memory.layout.is_trimmable,
        count_bytes=count_bytes,
        copy_speedup=copy_speedup,
        checkpoint_rules=CheckpointRules(plan.n_checkpoints, plan.batch_tokens),
        stop_tokens=stop_tokens,
        has_kv_rows=settings.uses_kv_rows,
    )


def _has_long_rope(model_path: Path) -> bool:
    """Return whether the model has two sets of RoPE factors. llama.cpp chooses between them by the cache's size."""
    headers = read_gguf_headers(model_path).values()
    return any(tensor.name == "rope_factors_long.weight" for header in headers for tensor in header.tensors)
