"""The images of one request: their tokens in the prompt, prefix cache keys and inputs to each forward pass."""

from bisect import bisect_left
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.image_input import describe_omission, replace_images
from exo_cli.engine.core.images import InputImage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs
from exo_cli.engine.inference.text.image_markers import IMAGE_MARKER, KIND_AFTER_PLACEHOLDER, format_marker
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.vision.encoder import ImageLayout, VisionEncoder


@dataclass(slots=True)
class _Tile:
    """An image, or a separately encoded part of one. It holds its `features` only while it is being prefilled."""

    data: str
    layout: ImageLayout
    index: int
    token_indexes: list[int]
    features: mx.array | None = None

    @property
    def start(self) -> int:
        return self.token_indexes[0]

    @property
    def end(self) -> int:
        return self.token_indexes[-1] + 1


class PromptImages:
    """A request's images. Each is encoded when prefill reaches it, so those in a cached prefix never are.

    An image takes three forms in the text of a prompt:

    1. A *marker* is our own text, which carries the image's number through the chat template. `params` is the request
       with markers in place of the images, and `tokenizer` expands those markers.
    2. A *placeholder* is the single token with which the model's chat template denotes an image, such as `<image>`.
    3. The placeholder expands to many *image tokens*, whose embeddings are replaced by the image's features.

    A *tile* is what the encoder processes at once: a whole image, or one piece if the model cuts images into pieces.
    """

    def __init__(
        self, params: ChatParams, encoder: VisionEncoder, tokenizer: ModelTokenizer, context_tokens: int
    ) -> None:
        """Measure the request's images, and store the request as `self.params` with a marker in place of each image.

        Raises EngineError if the images exceed the context, or if an image is unusable and not marked as optional.
        """
        self._encoder = encoder
        self._text_tokenizer = tokenizer
        # A request that only counts its tokens is allowed to exceed the context.
        self._context_tokens = None if params.count_only else context_tokens
        self._images: list[tuple[str, ImageLayout]] = []  # Each image's base64 data and layout.
        self._tiles: list[_Tile] = []  # `locate` fills this list once the prompt is tokenized.
        # `_add_image` validates each image, appends it to `_images`, and returns the text to put in its place.
        self.params = replace_images(params, to_text=self._add_image)

    @property
    def tokenizer(self) -> ModelTokenizer:
        """The model's tokenizer, extended to image markers."""

        def encode(text: str, *, add_special_tokens: bool = False) -> list[int]:
            return self._text_tokenizer.encode(self._expand(text)[0], add_special_tokens=add_special_tokens)

        return replace(self._text_tokenizer, encode=encode)

    def locate(self, text: str, tokens: list[int]) -> list[int]:
        """Record where each image's tokens are in the rendered prompt, and return the prompt's prefix cache key.

        The key is `tokens` with each image token replaced by its image's content hash.
        """
        if not self._images:
            return tokens
        _, occurrences = self._expand(text)
        keys = list(tokens)
        all_image_indexes = np.flatnonzero(np.equal(tokens, self._encoder.image_token_id)).tolist()
        rendered_images = {number for number, _ in occurrences}
        if len(rendered_images) < len(self._images):
            raise EngineError("the chat template dropped an image", "bad_request")
        for number, n_image_tokens_before in occurrences:
            data, layout = self._images[number]
            token_indexes = all_image_indexes[n_image_tokens_before : n_image_tokens_before + layout.n_tokens]
            tile_size = layout.n_tokens // layout.n_tiles
            if not tile_size or len(token_indexes) != layout.n_tokens:
                raise EngineError("the model's tokenizer does not match its image processor", "bad_model")
            for tile in range(layout.n_tiles):  # The tiles divide the image's tokens evenly.
                self._tiles.append(_Tile(data, layout, tile, token_indexes[tile * tile_size : (tile + 1) * tile_size]))
            for index in token_indexes:
                keys[index] = layout.cache_key
        return keys

    def align_chunk(self, start: int, end: int) -> int:
        """Return the end of the prefill chunk `start:end`, moved if an image needs a chunk of its own."""
        tiles = self._find_tiles(start, end)
        if not tiles or not self._encoder.is_bidirectional:
            return end
        # In bidirectional models, an image's tokens all attend to each other, so they must be in the same chunk.
        first_image = tiles[0]  # In these models, a tile is a whole image.
        has_text_before_image = start < first_image.start
        return first_image.start if has_text_before_image else first_image.end

    def rope_position(self, index: int) -> int:
        """Return the position of a text token. With M-RoPE, an image takes as many positions as its longer side."""
        layouts = (tile.layout for tile in self._tiles if tile.end <= index)
        return index - sum(layout.n_tokens - max(layout.grid) for layout in layouts if layout.grid)

    def prefill_inputs(self, start: int, end: int) -> ImageInputs:
        """Return the image embeddings and RoPE positions for the prefill chunk `start:end`. Encode images as needed."""
        inputs = ImageInputs()
        tiles = self._find_tiles(start, end)
        if not tiles:  # The chunk has only text, for which the first RoPE position determines all the others.
            first_position = self.rope_position(start)
            if first_position != start:  # Earlier images have shifted the positions.
                inputs.positions = mx.full((1, 1, 1), first_position, mx.float32)
            return inputs

        tile_features = [self._encode_for_chunk(tile, start, end) for tile in tiles]
        image_offsets = [index - start for tile in tiles for index in tile.token_indexes if start <= index < end]
        if not image_offsets:  # The chunk has only a separator token from inside an image, which needs no inputs.
            return inputs

        # Each token has a stack of vectors: its embedding, and then any DeepStack features for Qwen3-VL's early layers.
        n_vectors, _, hidden_size = tile_features[0].shape
        features = mx.zeros((n_vectors, end - start, hidden_size), tile_features[0].dtype)
        features[:, mx.array(image_offsets)] = mx.concatenate(tile_features, axis=1)
        inputs.embeddings = features[:1]
        inputs.deepstack = features[1:] if n_vectors > 1 else None
        is_image = np.isin(np.arange(end - start), image_offsets)
        inputs.is_image = mx.array(is_image.tolist())[None, :, None]  # [1, L, 1]
        if self._encoder.is_bidirectional:
            inputs.is_bidirectional = mx.ones((1, 1, 1))  # This means True. Only arrays can be sent to other ranks.
        if self._encoder.family.mrope:
            inputs.positions = self._mrope_positions(start, end)
            inputs.rope_axes = self._encoder.rope_axes
        return inputs

    def _encode_for_chunk(self, tile: _Tile, start: int, end: int) -> mx.array:
        """Return the features [vectors per token, tokens, D] of the tile's tokens that lie in the chunk `start:end`."""
        features = tile.features
        if features is None:
            features = self._encoder.encode(tile.data, tile.layout, tile.index)
        tile.features = features if tile.end > end else None  # Keep the features only if the next chunk needs them.
        in_chunk = slice(bisect_left(tile.token_indexes, start), bisect_left(tile.token_indexes, end))
        return features[:, in_chunk]

    def _mrope_positions(self, start: int, end: int) -> mx.array:
        """Return the time, height and width positions of a chunk, [1, L, 3]."""
        positions = [[self.rope_position(index)] * 3 for index in range(start, end)]
        for tile in self._find_tiles(start, end):
            assert tile.layout.grid is not None, "the family uses M-RoPE"
            _, n_columns = tile.layout.grid
            origin = self.rope_position(tile.start)
            for index in range(max(start, tile.start), min(end, tile.end)):
                row, column = divmod(index - tile.start, n_columns)
                positions[index - start] = [origin, origin + row, origin + column]
        return mx.array([positions], mx.float32)

    def _find_tiles(self, start: int, end: int) -> list[_Tile]:
        return [tile for tile in self._tiles if tile.start < end and start < tile.end]

    def _add_image(self, image: InputImage) -> str:
        """Register an image and return the text to replace it: a marker, or a note if it is optional and unusable."""
        try:
            self._images.append((image.data, self._encoder.measure(image.data)))
        except EngineError as error:
            if not image.optional:
                raise
            return describe_omission(str(error)) if error.code == "bad_request" else describe_omission()
        # Stop early, because preprocessing stalls every other request.
        n_tokens = sum(layout.n_tokens for _, layout in self._images)
        if self._context_tokens is not None and n_tokens > self._context_tokens:
            reason = f"the images take at least {n_tokens} tokens; the context length is {self._context_tokens}"
            raise EngineError(reason, "context_overflow")
        return format_marker(len(self._images) - 1)

    def _expand(self, text: str) -> tuple[str, list[tuple[int, int]]]:
        """Replace each image's marker and placeholder in `text` with its image tokens.

        Return the new text, and one pair per marker: the image's number, and how many image tokens precede the image.
        `locate` uses that count to find the image after tokenization, even if a message quotes an image token.
        """
        family = self._encoder.family
        expanded = ""
        start = 0
        occurrences = list[tuple[int, int]]()
        for marker in IMAGE_MARKER.finditer(text):
            number = int(marker["index"])
            preceding_text = text[start : marker.start()]
            if marker["kind"] == KIND_AFTER_PLACEHOLDER:  # The chat template should have written a placeholder.
                before_image, placeholder, after_image = preceding_text.rpartition(family.placeholder)
                if not placeholder:
                    raise EngineError("the chat template does not support images", "bad_template")
            else:  # The chat template has written nothing for this image, so add the image's delimiters here.
                opener, closer = family.delimiters
                before_image, after_image = preceding_text + opener, closer
            expanded += before_image
            image_token = self._text_tokenizer.decode([self._encoder.image_token_id])
            occurrences.append((number, expanded.count(image_token)))
            _, layout = self._images[number]
            expanded += layout.text + after_image  # `layout.text` spells out the image's tokens.
            start = marker.end()
        return expanded + text[start:], occurrences
