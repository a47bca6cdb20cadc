"""Load and run mlx-vlm's FLUX.2 klein and Z-Image pipelines. Use this module from one thread only."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import mlx.core as mx
from mlx.utils import tree_flatten

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.images import MIN_IMAGE_SIDE
from exo_cli.engine.core.models.diffusion import FLUX2, KLEIN_9B_LAYERS, MAX_PROMPT_TOKENS, Z_IMAGE, component_config
from exo_cli.engine.core.tasks import ImageParams
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm
from exo_cli.engine.store.diffusers_layout import TOKENIZER_FOLDER
from exo_cli.engine.store.files import CONFIG, TOKENIZER, read_diffusion_config
from exo_cli.engine.system.filesystem.files import read_json

_BLOCK_CLASSES = (
    "Flux2ResnetBlock2D", "Flux2SingleTransformerBlock", "Flux2TransformerBlock", "Qwen3VLDecoderLayer",
    "ZImageTransformerBlock",
)  # fmt: skip
_FLUX2_MIN_SIDE = 256


class RenderedImage(NamedTuple):
    """A PNG file and the number of prompt tokens that the model read."""

    png: bytes
    prompt_tokens: int


class DiffusionPipeline:
    """A text encoder, transformer and VAE that stay in memory and serve both generation and edits."""

    def __init__(self, card: ModelCard, folder: Path) -> None:
        """Build the model with lazily loaded weights. Raises EngineError."""
        _reject_remote_code(folder)
        self._family = card.family
        self.min_side = _FLUX2_MIN_SIDE if card.family == FLUX2 else MIN_IMAGE_SIDE
        if card.family not in {FLUX2, Z_IMAGE}:
            raise EngineError(f"unsupported diffusion pipeline {card.family!a}", "unsupported_model")
        models = import_mlx_vlm(f"models.{card.family}.model")
        self._vlm_module = import_mlx_vlm(f"models.{card.family}.pipeline")
        if card.family == FLUX2:
            variant = flux2_variant(card.model_id, read_diffusion_config(folder))
            pipeline = self._vlm_module.Flux2ImageEdit(variant=variant, model_path=folder)  # It also generates.
            pipeline.transformer = self._vlm_module.load_transformer(folder, variant)
            pipeline.vae = self._vlm_module.load_vae(folder, include_encoder=True)
            generator_class, editor_class = models.Flux2ImageGenerationModel, models.Flux2ImageEditModel
        else:
            pipeline = self._vlm_module.ZImagePipeline(folder, evict_text_encoder=False)
            pipeline.transformer = self._vlm_module.load_transformer(folder)
            pipeline.vae = self._vlm_module.load_vae(folder)
            generator_class, editor_class = models.ZImageGenerationModel, models.ZImageEditModel
        self._pipeline = pipeline
        self._components = (pipeline.text_encoder, pipeline.transformer, pipeline.vae)
        self._generator = generator_class(pipeline=pipeline, model_id=card.model_id)
        self._editor = editor_class(pipeline=pipeline, model_id=card.model_id)

    def weights(self) -> list[mx.array]:
        return list(dict(tree_flatten([component.parameters() for component in self._components])).values())

    def use_cpu_kernels(self, threads: int) -> None:
        """Switch to exo's float32 CPU kernels, because MLX has no fast 16-bit or quantized matmul on a CPU."""
        from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels

        for component in (self._pipeline.text_encoder, self._pipeline.transformer):
            install_matmul_kernels(component, threads)
        self._pipeline.vae.set_dtype(mx.float32)

    def render(self, params: ImageParams, seed: int, size: tuple[int, int], source: Path | None) -> RenderedImage:
        """Generate one image, or edit `source`. Raises EngineError if the model rejects a parameter."""
        if self._family == FLUX2:
            n_tokens: int = self._pipeline.tokenizer.count_tokens(params.prompt)
        else:
            n_tokens = self._pipeline.count_prompt_tokens(params.prompt)
        if n_tokens > MAX_PROMPT_TOKENS:  # mlx-vlm would cut it.
            message = f"the prompt has {n_tokens} tokens, but the model reads at most {MAX_PROMPT_TOKENS}"
            raise EngineError(message, "bad_request")
        width, height = size
        options = {"seed": seed, "steps": params.steps, "guidance": params.guidance, "width": width, "height": height}
        if self._family == FLUX2:
            # The library loads a separate pipeline for edits, which differs only in these defaults.
            defaults = {"bucketed_seq_len": False, "tiled_vae": "off"} if source else {}
            self._pipeline.runtime_config = self._vlm_module.Flux2RuntimeConfig(evict_text_encoder=False, **defaults)
            self._pipeline.prompt_cache.clear()  # It has no size limit.
        try:
            if source is None:
                request = import_mlx_vlm("generate.image").ImageGenerationRequest(params.prompt, **options)
                result = self._generator.generate(request)
            else:
                request = import_mlx_vlm("generate.edit_image").ImageEditRequest(params.prompt, source, **options)
                result = self._editor.edit(request)
        except ValueError as error:
            is_mlx_error = str(error).startswith("[")  # As in "[matmul] ...". Others reject a parameter.
            if is_mlx_error:
                raise
            raise EngineError(str(error), "bad_request") from error
        return RenderedImage(result.to_png_bytes(), n_tokens)

    @contextmanager
    def observe(self, on_block: Callable[[], None], on_step: Callable[[int, int], None]) -> Iterator[None]:
        """Call `on_block` after each network block and `on_step(done, total)` after each denoising step.

        Either may raise to abort. mlx-vlm has no callbacks, so its methods are wrapped for the duration.
        """
        n_done = 0

        def after_step(scheduler: Any, arguments: Mapping[str, Any]) -> None:
            nonlocal n_done
            n_done += 1
            # An image-to-image edit skips the start of the schedule.
            n_remaining = len(scheduler.timesteps) - 1 - arguments["step_index"]
            on_step(n_done, n_done + n_remaining)

        module_types = {type(module) for component in self._components for module in component.modules()}
        with ExitStack() as hooks:
            hooks.enter_context(_after_call(self._vlm_module.FlowMatchEulerDiscreteScheduler, "step", after_step))
            for module_type in module_types:
                if module_type.__name__ in _BLOCK_CLASSES:
                    hooks.enter_context(_after_call(module_type, "__call__", lambda _block, _arguments: on_block()))
            yield


def _after_call(owner: type, name: str, hook: Callable[[Any, Mapping[str, Any]], None]) -> AbstractContextManager[None]:
    """Make a method evaluate its result and then call `hook(self, keyword arguments)`."""
    method = getattr(owner, name)

    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = method(self, *args, **kwargs)
        mx.eval(result)
        hook(self, kwargs)
        return result

    return patches.replace_temporarily(owner, name, wrapper)


def flux2_variant(model_id: str, config: Mapping[str, object]) -> Any:
    """Select the FLUX.2 klein variant from the model's config and ID."""
    # mlx-vlm's own detection is not used: it searches the model's folder name for `9b`, which a hash can also contain.
    name = model_id.rpartition("/")[2].lower()
    get_variant = import_mlx_vlm("models.flux2.config").get_variant
    size = "9b" if component_config(config, "transformer").get("num_layers") == KLEIN_9B_LAYERS else "4b"
    is_distilled = config.get("is_distilled", "base" not in name)  # Only the "base" models are not distilled.
    variant = get_variant(f"flux2-klein-{size}" if is_distilled else f"flux2-klein-base-{size}")
    has_kv_cache = "9b-kv" in name or config.get("_class_name") == "Flux2KleinKVPipeline"
    return replace(variant, uses_reference_kv_cache=has_kv_cache)


def _reject_remote_code(folder: Path) -> None:
    """Raise EngineError if the tokenizer names custom code, which mlx-vlm's Z-Image loader would run unasked."""
    for file in (folder / TOKENIZER_FOLDER / name for name in (CONFIG, TOKENIZER)):
        if file.is_file() and "auto_map" in read_json(file):
            raise EngineError("diffusion models with remote tokenizer code are not supported", "unsupported_model")
