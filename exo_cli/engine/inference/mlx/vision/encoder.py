"""Run mlx-vlm's processor and vision encoder, without the weights of its language model."""

import copy
from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cached_property, lru_cache
from importlib.metadata import version
from typing import Any

import mlx.core as mx
from mlx.utils import tree_map

from exo_cli.engine.core.limits import MAX_INPUT_IMAGE_PIXELS
from exo_cli.engine.core.models.model_config import get_rope_parameters, get_text_fields
from exo_cli.engine.core.models.vision import MAX_PATCHES, VISION_FAMILIES, has_bidirectional_images
from exo_cli.engine.inference import EngineError, patches
from exo_cli.engine.inference.cache_salt import salted_digest
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.loading.checkpoint import open_vision_weights
from exo_cli.engine.inference.mlx.loading.loader import ModelDirectory, compute_in_float32, quantize_modules
from exo_cli.engine.inference.mlx_vlm_imports import import_mlx_vlm

_MAX_CACHED_LAYOUTS = 256
_MAX_ATTENTION_SCORES = 1 << 25
_FUSED_HEAD_DIMS = (64, 80, 128)
_TIME_AXIS = 0


@dataclass(frozen=True, slots=True)
class ImageLayout:
    """How an image appears in a prompt.

    Attributes:
        cache_key: A negative number, derived from the content, that stands for its tokens in the prefix cache.
        text: The expansion of its placeholder, which contains `n_tokens` image tokens.
        grid: With M-RoPE, the rows and columns of those tokens.
    """

    cache_key: int
    text: str
    n_tokens: int
    n_tiles: int
    grid: tuple[int, int] | None


class VisionEncoder:
    """Turns base64 images into embeddings. It loads on first use, so that text requests never depend on it."""

    def __init__(self, folder: ModelDirectory, cpu_threads: int) -> None:
        self._folder = folder
        self._cpu_threads = cpu_threads
        self.family = VISION_FAMILIES[folder.config["model_type"]]
        self.is_bidirectional = has_bidirectional_images(folder.config)
        self._layouts = OrderedDict[bytes, ImageLayout]()
        # Pixel values take tens of megabytes per image, so waiting requests do not hold them.
        self._preprocess = lru_cache(1)(lambda data, _cache_key: self._run_processor(data))

    @property
    def image_token_id(self) -> int:
        """The token whose embedding an image replaces."""
        model, _ = self._model_and_processor
        return int(getattr(model.config, "image_token_index", None) or model.config.image_token_id)

    @cached_property
    def rope_axes(self) -> mx.array:
        """The axis (time, height or width) of each M-RoPE frequency, [1, 1, F]."""
        sections = get_rope_parameters(get_text_fields(self._folder.config))["mrope_section"]
        if self.family.mrope == "chunked":
            axes = [axis for axis, size in enumerate(sections) for _ in range(size)]
        else:  # Interleaved: the axes take turns, and time replaces one whose section is used up.
            turns = (divmod(index, 3) for index in range(sum(sections)))
            axes = [axis if turn < sections[axis] else _TIME_AXIS for turn, axis in turns]
        return mx.array([[axes]], mx.float32)

    def measure(self, data: str) -> ImageLayout:
        """Return how a base64 image expands to tokens. Raises EngineError if the image or the encoder is unusable."""
        model, processor = self._model_and_processor
        # The digest also becomes the image's key in the prefix cache, whose KV entries depend on mlx-vlm's version.
        digest = salted_digest(version("mlx-vlm") + data)[:16]
        if digest not in self._layouts:
            self._layouts[digest] = self._compute_layout(model, processor, data, digest)
        self._layouts.move_to_end(digest)
        if len(self._layouts) > _MAX_CACHED_LAYOUTS:
            self._layouts.popitem(last=False)
        return self._layouts[digest]

    def _compute_layout(self, model: Any, processor: Any, data: str, digest: bytes) -> ImageLayout:
        cache_key = -1 - int.from_bytes(digest)  # Negative, so that it equals no token ID.
        inputs = self._preprocess(data, cache_key)
        tokens = inputs["input_ids"][0].tolist()
        grid = None
        if self.family.mrope:
            merge_size = model.config.vision_config.spatial_merge_size  # patches along each side of a token
            _frames, rows, columns = (inputs["image_grid_thw"][0] // merge_size).tolist()
            grid = rows, columns
        text = processor.tokenizer.decode(tokens, clean_up_tokenization_spaces=False)
        opening, closing = self.family.delimiters
        return ImageLayout(
            cache_key=cache_key,
            text=text.removeprefix(opening).removesuffix(closing),
            n_tokens=tokens.count(self.image_token_id),
            n_tiles=inputs["pixel_values"].shape[1] if self.family.is_tiled else 1,
            grid=grid,
        )

    def encode(self, data: str, layout: ImageLayout, tile: int) -> mx.array:
        """Encode one tile of an image; an untiled image has only tile 0. Return [1 + N, tokens, D].

        The first row has the embeddings. The others are the DeepStack features that Qwen3-VL adds to N early layers.
        """
        model, _ = self._model_and_processor
        inputs = dict(self._preprocess(data, layout.cache_key))
        if self.family.is_tiled:  # Keep this tile's pixels, with a prompt of only its share of the image tokens.
            inputs = {name: value[:, tile : tile + 1] for name, value in inputs.items() if name.startswith("pixel_")}
            inputs["input_ids"] = mx.full((1, layout.n_tokens // layout.n_tiles), self.image_token_id)
        tokens = inputs["input_ids"][0].tolist()
        image_positions = [position for position, token in enumerate(tokens) if token == self.image_token_id]
        with _blocked_attention():
            output = model.get_input_embeddings(**inputs)
        embeddings = output.inputs_embeds[0, mx.array(image_positions)]
        if self.family.has_scaled_embeddings:  # mlx-lm will scale all embeddings, but only text should be scaled.
            embeddings = embeddings.astype(mx.float32) / model.language_model.model.embed_scale
        deepstack = output.deepstack_visual_embeds
        features = mx.stack([embeddings, *(() if deepstack is None else deepstack)])
        mx.eval(features)
        if tile == layout.n_tiles - 1:  # The image is finished, so free its pixels and activations.
            self._preprocess.cache_clear()
            if hasattr(model, "cpu_replayer"):
                model.cpu_replayer.release()
            mx.clear_cache()
        return features

    def _run_processor(self, data: str) -> dict[str, Any]:
        """Decode a base64 image, and return the processor's tokens and pixel values for a prompt of only that image."""
        from exo_cli.engine.inference.image_decoding import decode_image

        model, processor = self._model_and_processor
        max_pixels = MAX_PATCHES * model.config.vision_config.patch_size**2
        image = decode_image(data, max_pixels if self.family.has_variable_resolution else MAX_INPUT_IMAGE_PIXELS)
        try:
            inputs: dict[str, Any] = import_mlx_vlm("utils").prepare_inputs(
                processor,
                images=[image],
                prompts=self.family.placeholder.join(self.family.delimiters),
                add_special_tokens=False,
            )
        except ValueError as error:
            message = f"this model cannot read a {image.width}x{image.height} image: {error}"
            raise EngineError(message, "bad_request") from error
        return inputs

    @cached_property
    def _model_and_processor(self) -> tuple[Any, Any]:
        """Load the vision model and its image processor on first use. Raises EngineError if that fails."""
        utils = import_mlx_vlm("utils")
        try:
            model = _load_encoder(self._folder, utils)
            processor = utils.load_processor(self._folder.path, add_detokenizer=False, trust_remote_code=False)
            if not hasattr(processor, "image_processor"):
                raise ValueError("it has no preprocessor_config.json")
        except (ValueError, KeyError, TypeError, OSError, ImportError) as error:
            message = f"the vision encoder of this model cannot be loaded: {str(error)[:300]}"
            raise EngineError(message, "bad_model") from error
        if not device.on_gpu():
            _prepare_for_cpu(model, self._cpu_threads)
        return model, processor


def _load_encoder(folder: ModelDirectory, utils: Any) -> Any:
    """Build the model with only its vision weights. mlx-vlm's loader needs files that rank 0 may not have."""
    weights = open_vision_weights(folder.path)
    if not weights:
        raise ValueError("the checkpoint has only text weights")
    config = {"text_config": {}, **copy.deepcopy(folder.config), "audio_config": None}
    if VISION_FAMILIES[config["model_type"]].needs_flat_config:  # mlx-vlm reads its text settings at the top level.
        config = config["text_config"] | config
    module, _ = utils.get_model_and_args(config)
    model_config = utils.update_module_configs(module.ModelConfig.from_dict(config), module, config, ["text", "vision"])
    model = module.Model(model_config)

    # Load the weights with the language model detached, so that its own are not required.
    weights = utils.sanitize_weights(model, weights)
    weights = utils.sanitize_weights(module.VisionModel, weights, model_config.vision_config)
    language_model = model.pop("language_model")
    if quantization := config.get("quantization"):
        quantize_modules(model, quantization, weights)
    model.load_weights(list(weights.items()), strict=True)
    model.eval()
    mx.eval(model.parameters())

    _reduce_to_stub(language_model, model_config.text_config.hidden_size, _select_embedding_dtype(weights))
    model.language_model = language_model
    return model


def _select_embedding_dtype(weights: dict[str, mx.array]) -> mx.Dtype:
    matrix_dtypes = (value.dtype for value in weights.values() if value.ndim > 1)
    stored_dtype = next(dtype for dtype in matrix_dtypes if mx.issubdtype(dtype, mx.floating))
    return stored_dtype if device.on_gpu() else mx.float32


def _reduce_to_stub(language_model: Any, hidden_size: int, dtype: mx.Dtype) -> None:
    """Drop a language model's weights, but keep the attributes that mlx-vlm reads while it encodes an image."""
    backbone = language_model.get("model", language_model)  # An MLX module is a dict of its weights and submodules.
    language_model.pop("lm_head", None)
    backbone.clear()
    # mlx-vlm also embeds the text around an image. We discard the text embeddings, so zeros are enough.
    backbone.embed_tokens = lambda tokens: mx.zeros((*tokens.shape, hidden_size), dtype)
    backbone.hidden_size_per_layer_input = 0  # This makes Gemma 4 skip its additional embeddings for each layer.


def _prepare_for_cpu(model: Any, threads: int) -> None:
    """Make an encoder compute in float32, on exo's CPU kernels if there are any."""
    # An encoder casts its input to the dtype of its patch convolution, whose weight has more than two axes.
    model.update(tree_map(lambda value: value.astype(mx.float32) if value.ndim > 2 else value, model.parameters()))
    compute_in_float32(model)
    mx.eval(model.parameters())
    if device.has_cpu_kernels():
        from exo_cli.engine.inference.mlx.cpu.capture.encoder_replay import EncoderReplayer

        model.cpu_replayer = EncoderReplayer()
        model.cpu_replayer.install(model, threads)


def _blocked_attention() -> AbstractContextManager[None]:
    """Return a context in which attention runs on blocks of queries. All scores of a large image take gigabytes."""
    attention: Callable[..., mx.array] = mx.fast.scaled_dot_product_attention

    def attend(queries: mx.array, keys: mx.array, values: mx.array, *, mask: Any = None, **options: Any) -> mx.array:
        batch_size, n_heads, length, head_dim = queries.shape
        if length == 0:  # Qwen2.5-VL has empty windows at the edges.
            return queries
        scores_per_query = batch_size * n_heads * keys.shape[2]
        block_size = max(1, _MAX_ATTENTION_SCORES // scores_per_query)
        # A GPU's fused kernel never holds all the scores, so it needs no blocks.
        if length <= block_size or (device.on_gpu() and head_dim in _FUSED_HEAD_DIMS):
            return attention(queries, keys, values, mask=mask, **options)
        outputs = []
        for start in range(0, length, block_size):
            rows = slice(start, start + block_size)
            has_row_per_query = mask is not None and mask.shape[-2] != 1
            block_mask = mask[..., rows, :] if has_row_per_query else mask
            outputs.append(attention(queries[:, :, rows], keys, values, mask=block_mask, **options))
            mx.eval(outputs[-1])
        return mx.concatenate(outputs, axis=2)

    return patches.replace_temporarily(mx.fast, "scaled_dot_product_attention", attend)
