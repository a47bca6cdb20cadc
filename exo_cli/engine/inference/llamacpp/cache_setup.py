"""Size a loaded server's prefix cache, and open its tiers."""

from collections.abc import Sequence
from pathlib import Path

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.placement.gguf_memory import GgufMemory
from exo_cli.engine.inference import EngineConfig
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.fallbacks import log_note, report_fallback
from exo_cli.engine.inference.llamacpp.backend import Backend
from exo_cli.engine.inference.llamacpp.disk_states import DiskStates, fingerprint_server
from exo_cli.engine.inference.llamacpp.slot_files import SlotFiles
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotPool
from exo_cli.engine.inference.model_files import read_gguf_headers

_COPY_SPEEDUP, _SPLIT_COPY_SPEEDUP = 256, 32
"""In a split, most of a state crosses the network."""
_TOKEN_BYTES, _HEADER_BYTES = 32, 4096
"""What a slot file holds besides keys, values and states."""
_OLD_BUILD_CHECKPOINT_SPACING = 64


def create_slot_pool(backend: Backend, config: EngineConfig, card: ModelCard, files: Sequence[Path]) -> SlotPool:
    """Return the slot pool, with its RAM and disk tiers, for a server that has loaded `files`."""
    settings = backend.settings
    plan = settings.plan
    memory = GgufMemory.for_plan(config.instance, card, plan)
    shape = _describe_cache(backend, memory)

    if not backend.has_slot_files:
        cause = "this llama-server cannot save a slot beside an image projector or a draft model"
        log_note("llama.cpp manages the prefix cache by itself", cause)
        if config.prefixes_folder is not None:
            report_fallback(FallbackKind.SAVED_PREFIXES, cause, Hint.advice("update llama.cpp"))
        return SlotPool(SlotTable(shape, limit_bytes=0), files=None)

    disk = None
    if config.prefixes_folder is not None:
        directory = config.prefixes_folder / fingerprint_server(files, read_state_format(backend))
        disk = DiskStates(CacheFiles(directory, config.prefixes_bytes), is_trimmable=shape.is_trimmable)

    # The plan reserves RAM for `n_checkpoints` per slot, but the server may keep fewer. Saved states get the spare RAM.
    n_unused_checkpoints = plan.n_slots * (plan.n_checkpoints - settings.n_server_checkpoints)
    limit_bytes = plan.prompt_cache_bytes + n_unused_checkpoints * memory.checkpoint_bytes(settings.context_tokens)
    slot_files = SlotFiles(backend.client, backend.folder, is_trimmable=shape.is_trimmable)
    return SlotPool(SlotTable(shape, limit_bytes, has_disk=disk is not None), slot_files, disk)


def read_state_format(backend: Backend) -> list[object]:
    """Return the build and the settings for which a server's saved states are valid."""
    settings = backend.settings
    state_format = [backend.client.call("/props").get("build_info"), settings.cache_type]
    if _has_long_rope(settings.model_path):  # The cache's size selects the RoPE factors, which affect saved keys.
        state_format.append(settings.plan.cache_tokens)
    return state_format


def _describe_cache(backend: Backend, memory: GgufMemory) -> CacheShape:
    """Describe a server's KV cache, and the bugs of older llama.cpp builds that apply to this model."""
    settings = backend.settings

    def count_bytes(n_tokens: int) -> int:
        """Estimate the size of a slot's file. Recent builds add the slot's checkpoints to it."""
        checkpoints_bytes = settings.n_server_checkpoints * memory.checkpoint_bytes(n_tokens)
        state_bytes = memory.sequence_bytes(n_tokens, settings.draft_head)
        return _HEADER_BYTES + _TOKEN_BYTES * n_tokens + state_bytes + checkpoints_bytes

    has_sliding_window = any(spec.window for spec in memory.layout.specs)
    has_recurrent_state = any(spec.state_size for spec in memory.layout.specs)
    return CacheShape(
        n_slots=settings.plan.n_slots,
        cache_tokens=settings.plan.cache_tokens,
        is_trimmable=memory.layout.is_trimmable,
        count_bytes=count_bytes,
        copy_speedup=_SPLIT_COPY_SPEEDUP if settings.remote_layers else _COPY_SPEEDUP,
        # The server drains the pipeline at a stop, and for a checkpoint of its own one batch earlier.
        drain_tokens=2 * settings.plan.batch_tokens if settings.remote_layers else 0,
        # An older build's checkpoints include the positions that have left the sliding window ("expired cells").
        # Restoring one can overfill the shared cache, so a slot may rewind to a checkpoint only while it runs alone.
        rewinds_alone=backend.saves_expired_cells and has_sliding_window,
        # With a recurrent state, an older build aborts if a request repeats exactly the prompt that a slot has cached.
        aborts_on_repeat=backend.aborts_on_repeat and has_recurrent_state,
        checkpoint_spacing=_OLD_BUILD_CHECKPOINT_SPACING if backend.aborts_on_repeat else 0,
    )


def _has_long_rope(model_path: Path) -> bool:
    """Return whether the model has two sets of RoPE factors. llama.cpp chooses between them by the cache's size."""
    headers = read_gguf_headers(model_path).values()
    return any(tensor.name == "rope_factors_long.weight" for header in headers for tensor in header.tensors)
