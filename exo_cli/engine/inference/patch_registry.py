"""The registry of exo's patches to its dependencies, and of its uses of their private interfaces.

Each patch has a canary, `test_NAME` in `tests/test_patches.py`, which fails when a new version breaks the patch. Run
those tests and `tests/oracle` before changing a pin or a bound.

If a new version could break a patch in silence, its package is pinned in `engine/system/software/pins.py`, and exo
refuses any other version.
"""

from typing import NamedTuple

VERSION_BOUNDS = {
    "mlx": ">=0.32.4,<0.33",
    "patchelf": ">=0.18,<0.20",
    "pydantic": ">=2.12,<3",
    "scipy-openblas32": ">=0.3.29,<0.4",
    "transformers": ">=5.7,<6",
}
"""The other packages, as in `pyproject.toml`. A patch that one of them breaks raises or reports a fallback."""


class Patch(NamedTuple):
    """A patch to `packages`, applied by `modules`. A leading dot is relative to `exo_cli.engine`."""

    packages: str
    modules: str
    reason: str


PATCHES = {
    "cpu_ops": Patch(
        "mlx mlx-lm",
        ".inference.mlx.cpu.ops",
        "Replaces sigmoid, RMSNorm, RoPE, attention and SwiGLU, which are several times slower in MLX on a CPU.",
    ),
    "cpu_recurrence": Patch(
        "mlx mlx-lm",
        ".inference.mlx.cpu.layers.recurrence",
        "Replaces the gated delta rule, the Mamba-2 scan and depthwise convolution, which have kernels only for Metal.",
    ),
    "chunked_gated_delta": Patch(
        "mlx-lm mlx-vlm",
        ".inference.mlx.gated_delta",
        "Replaces the gated delta rule where no kernel applies, as on CUDA, because it runs one token at a time.",
    ),
    "attention_modules": Patch(
        "mlx-lm",
        ".inference.mlx.loading.latent_attention .inference.mlx.cpu.layers.attention_layers",
        "Replaces attention that expands the whole latent cache, or stores all scores to apply a soft cap. "
        "Unbatches quantized per-head projections, which MLX broadcasts wrongly on CUDA.",
    ),
    "layer_kernels": Patch(
        "mlx-lm",
        ".inference.mlx.cpu.layers.chunked_attention .inference.mlx.cpu.layers.selective_scan "
        ".inference.mlx.cpu.layers.sparse_attention",
        "Replaces Llama 4's masks, Mamba-1's scan and the sparse attention indexer, which cannot be captured.",
    ),
    "kv_buffers": Patch(
        "mlx mlx-lm",
        ".inference.mlx.cpu.kv_buffers .inference.mlx.caches.snapshots",
        "Wraps `make_cache` and `update_and_fetch` to store float16, and advances caches through their private fields.",
    ),
    "encoder_attention": Patch(
        "mlx mlx-vlm",
        ".inference.mlx.cpu.capture.encoder_replay .inference.mlx.vision.encoder",
        "Replaces attention in encoders, where MLX would hold gigabytes of scores at once.",
    ),
    "kernel_modules": Patch(
        "mlx mlx-lm",
        ".inference.mlx.cpu.layers.linear .inference.mlx.cpu.capture.encoder_replay",
        "Swaps the classes of loaded modules for multithreaded kernels.",
    ),
    "mtp_experts": Patch(
        "mlx-lm mlx-vlm",
        ".inference.mlx_lm_fixes.experts",
        "Gives the experts of mlx-vlm's models and MTP heads mlx-lm's classes on a CPU.",
    ),
    "graph_capture": Patch(
        "mlx mlx-lm",
        ".inference.mlx.cpu.capture.tracing .inference.mlx.cpu.capture.stand_ins .inference.mlx.cpu.capture.replay",
        "Traces with the experimental `export_function`, replacing norms, RoPE, attention and `all_sum` meanwhile.",
    ),
    "model_fixes": Patch(
        "mlx-lm",
        ".inference.mlx_lm_fixes.layers .inference.mlx_lm_fixes.rope .inference.mlx_lm_fixes.families",
        "Replaces RoPE, masks, routers and `sanitize` in built models, where mlx-lm differs from transformers.",
    ),
    "lora_modules": Patch(
        "mlx",
        ".inference.mlx.lora.layers",
        "Swaps the classes of loaded modules, so that an adapter leaves the names and sharding of weights unchanged.",
    ),
    "tensor_slices": Patch(
        "mlx mlx-lm",
        ".inference.mlx.parallel.tensor_slicing .inference.mlx.parallel.tensor .inference.mlx.parallel.tensor_channel",
        "Slices modules and wraps `all_sum`, because mlx-lm splits layers only evenly, and MLX does not encrypt.",
    ),
    "pipeline_stages": Patch(
        "mlx-lm",
        ".inference.mlx.stages.dataflow .inference.mlx.stages.layer_hooks .inference.mlx.stages.pruning",
        "Intercepts a model's layers and replaces other ranks' modules, because it cannot run a part of itself.",
    ),
    "quantized_cache": Patch(
        "mlx-lm",
        ".inference.mlx.caches.quantized_cache .inference.mlx.caches.quantized_attention",
        "Replaces `make_cache` and attention, because mlx-lm's quantized cache neither rotates keys nor batches.",
    ),
    "cuda_rules": Patch(
        "mlx",
        ".inference.mlx.emulated_gpu",
        "Wraps the quantized matmuls of the emulated GPU, because MLX's CPU accepts operands that CUDA mishandles.",
    ),
    "stand_in_weights": Patch(
        "mlx",
        ".inference.mlx.loading.model_check",
        "Replaces `load`, which rejects a file without its data, to check a model before it is downloaded.",
    ),
    "fp8_decoding": Patch(
        "mlx mlx-lm",
        ".inference.mlx.loading.foreign_weights",
        "Wraps `sanitize`, because mlx-lm leaves FP8 weights as bytes in most architectures.",
    ),
    "vision_stub": Patch(
        "mlx-vlm",
        ".inference.mlx.vision.encoder",
        "Replaces a vision model's text backbone, which the encoder calls although mlx-lm runs the language model.",
    ),
    "vlm_language_model": Patch(
        "mlx-vlm",
        ".inference.vlm_language_model",
        "Resets Qwen's `_position_ids` and `_rope_deltas`, kept between requests; unsets `_batch_invariant_decode`. "
        "Sets DeepSeek's `_engram_source`.",
    ),
    "diffusion_hooks": Patch(
        "mlx-vlm",
        ".inference.mlx.diffusion.pipeline",
        "Wraps the scheduler and the blocks, because pipelines have no callback for progress or cancellation.",
    ),
    "deferred_init": Patch(
        "mlx-lm mlx-vlm",
        ".inference.mlx_lm_imports .inference.mlx_vlm_imports",
        "Defers each package's `__init__`, whose import of transformers takes longer than loading a small model.",
    ),
    "model_classes": Patch(
        "mlx-lm",
        ".inference.mlx_lm_imports",
        "Calls `_get_classes`, because no public function maps a config to its model class without loading weights.",
    ),
    "model_remapping": Patch(
        "mlx-lm mlx-vlm",
        ".system.software.model_libraries",
        "Reads `MODEL_REMAPPING` from the source, so that a node can list the model types without importing MLX.",
    ),
    "tokenizer_wrapper": Patch(
        "mlx-lm",
        ".inference.text.tokenizer",
        "Renders with the wrapped tokenizer, because the wrapper overrides a template's default for reasoning.",
    ),
    "bytes_to_unicode": Patch(
        "transformers",
        ".inference.text.tokenizer",
        "Restores a function of transformers 4 that remote tokenizer code, such as Kimi K2's, imports.",
    ),
    "openblas": Patch(
        "mlx patchelf scipy-openblas32",
        ".runner.blas",
        "Renames OpenBLAS's symbols and preloads it, because MLX links a reference BLAS that is ten times slower.",
    ),
    "tls_psk": Patch("pynng", ".net.nng_patches", "Sets a pre-shared key and a TLS version, which pynng cannot."),
    "endpoint_references": Patch(
        "pynng",
        ".net.nng_patches",
        "Delays freeing a closed dialer or listener through `nni_*` functions, because nng 1.11 may still use it.",
    ),
    "unsent_messages": Patch("pynng", ".net.nng_patches", "Frees the message of a canceled send, which pynng leaks."),
    "http_connection": Patch(
        "hypercorn",
        "exo_serve.worker",
        "Overrides private methods to add a write timeout, header checks, eviction and a lingering close.",
    ),
    "pydantic_fast_paths": Patch(
        "pydantic",
        ".core.lib.frozen .core.protocol.log_format",
        "Copies and validates models without pydantic's wrappers, which would slow down replay.",
    ),
}
