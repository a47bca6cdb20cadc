"""A supervised llama.cpp server, and the requests to it over its private socket."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from exo_cli.engine.inference import Cancelled, EngineError, GroupLostError, NonFiniteLogitsError
from exo_cli.engine.inference.cache_salt import salted_digest
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.draft_meter import DraftMeter
from exo_cli.engine.inference.llamacpp.guidance import Vocabulary
from exo_cli.engine.inference.llamacpp.images import IMAGE_MARKER, defuse_text, format_marker
from exo_cli.engine.inference.llamacpp.program import ServerProgram
from exo_cli.engine.inference.llamacpp.server_log import (
    count_buffer_bytes,
    find_gpu_shortage,
    report_load_fallbacks,
    report_slow_expert_cache,
)
from exo_cli.engine.inference.llamacpp.settings import ServerSettings
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.token_cache import TokenCache

Chunk = Mapping[str, Any]
"""An `error`, `prompt_progress`, or `choices` in OpenAI's format with `timings` and the IDs of the `tokens`."""
ChunkCallback = Callable[[Chunk], bool]
"""Receives a chunk and returns True to stop the stream."""
Payload = dict[str, Any]
"""A request to llama.cpp. Its `prompt` is a list of texts and token IDs, with markers for any `images`.
If it has been tokenized, the result is in `prompt_tokens`.

A `grammar` is in llguidance's Lark syntax. If the prompt ends with the start of its text, that is `grammar_prefix`.
"""
PENALTIES = ("presence_penalty", "frequency_penalty")
"""A payload has both of these keys or neither."""
_MIN_STEP_TOKENS, _MAX_STEP_TOKENS, _STEPS_PER_CONTEXT = 64, 2048, 8
_MAX_COUNTED_IMAGES = 4096
_IMAGE_FILLER_TOKEN = -1
_FINAL_FIELDS = ("content", "stop", "stop_type", "timings", "tokens", "tokens_predicted")
"""By default, the last event of a stream also repeats the whole prompt."""


class Backend:
    """A llama.cpp server for one model. After `start`, any thread may call its methods.

    Attributes:
        device_bytes: Its buffers on each local GPU, if its log has them.
    """

    device_bytes: tuple[int, ...] = ()

    def __init__(self, settings: ServerSettings, metadata: TokenizerMetadata, program: ServerProgram) -> None:
        self.settings = settings
        self.metadata = metadata
        self.folder = SocketFolder()
        self.client = ServerClient(self.folder.socket_path)
        self.vocabulary = Vocabulary(self.client, metadata)
        self._program = program
        self._image_tokens: dict[int, int] = {}
        self._token_cache = TokenCache(self.client.tokenize, metadata.control_tokens)
        self._draft_meter = DraftMeter(settings.plan)

    @property
    def pid(self) -> int | None:
        return self._program.process.pid if self._program.process else None

    def start(self, cancelled: Cancelled, on_exit: Callable[[GroupLostError], None]) -> None:
        """Load the model. Raises EngineError with the cause, or OperationCancelledError.

        If the server exits between then and `close`, a background thread calls `on_exit`.
        """
        settings = self.settings
        process = self._program.launch(settings, self.folder, self._is_healthy, cancelled)
        load_log = list(process.log)
        report_load_fallbacks(load_log, expects_gpu=not settings.is_cpu_only, speculates=settings.speculates)
        if settings.plan.lent_cache_bytes and not settings.plan.mapped_bytes:  # The plan counts on the fast mode.
            report_slow_expert_cache(load_log)
        self.device_bytes = count_buffer_bytes(load_log, list(settings.gpu_layers or ()))
        process.supervise(on_exit)

    def _is_healthy(self) -> bool:
        with suppress(ConnectionError):
            return self.client.call("/health").get("status") == "ok"
        return False

    def _read_log(self) -> Sequence[str]:
        """Return the last lines that the server has logged since its load."""
        return list(self._program.process.log) if self._program.process else []

    def explain(self, error: ConnectionError) -> EngineError:
        """Return the error to report for a broken connection."""
        process = self._program.process
        if process and process.wait_for_exit():
            return process.loss_error()
        return EngineError(f"llama.cpp: {error}")

    def close(self) -> None:
        """Stop the server and delete its socket. Idempotent."""
        if self._program.process is not None:
            self._program.process.close()
        self.client.close()
        self.folder.close()

    def tokenize(self, payload: Payload, *, add_special_tokens: bool = True) -> list[int]:
        """Return a payload's prompt as tokens.

        An image becomes as many negative tokens as it has positions. The first of them identifies the image.
        Raises EngineError if llama.cpp rejects an image.
        """
        if not (images := payload.get("images")):
            return self._tokenize_parts(payload["prompt"], add_special_tokens=add_special_tokens)
        texts, image_indexes = self._split_at_images(payload["prompt"])
        tokens = self._tokenize_parts(texts[:1], add_special_tokens=add_special_tokens)
        for index, following_text in zip(image_indexes, texts[1:], strict=True):
            image = images[int(index)]
            tokens.append(_identify_image(image))
            tokens += [_IMAGE_FILLER_TOKEN] * (self._count_image_tokens(image) - 1)
            tokens += self._token_cache.encode(following_text)
        return tokens

    def _tokenize_parts(self, parts: Sequence[int | str], *, add_special_tokens: bool) -> list[int]:
        """Return what `client.tokenize` would, but send the server only text that is not cached."""
        tokens = list[int]()
        for index, part in enumerate(parts):
            if isinstance(part, int):
                tokens.append(part)
            elif index == 0 and add_special_tokens:
                bos, eos = self.added_tokens
                tokens += bos + self._token_cache.encode(part) + eos
            else:
                tokens += self._token_cache.encode(part)
        return tokens

    @cached_property
    def added_tokens(self) -> tuple[list[int], list[int]]:
        """The special tokens that the server puts before and after a text."""
        bare = self.client.tokenize("a")
        wrapped = self.client.tokenize("a", add_special_tokens=True)
        start = wrapped.index(bare[0])
        return wrapped[:start], wrapped[start + len(bare) :]

    def spell_prompt(self, payload: Payload, tokens: Sequence[int]) -> list[int | str]:
        """Turn tokens from `tokenize` back into a prompt, in which one marker replaces each image's tokens.

        `tokenize` encodes an image as one pseudo-token that identifies it, followed by filler tokens. For example,
        `[5, image pseudo-token, filler, filler, 7]` becomes `[5, image marker, 7]`.
        """
        marker_by_pseudo_token = {
            _identify_image(image): format_marker(index) for index, image in enumerate(payload.get("images", ()))
        }
        if not marker_by_pseudo_token:
            return list(tokens)
        return [marker_by_pseudo_token.get(token, token) for token in tokens if token != _IMAGE_FILLER_TOKEN]

    def stream(self, payload: Payload, on_chunk: ChunkCallback) -> None:
        """Run a completion, and pass each chunk to `on_chunk` until that returns True or the response ends.

        An error from the server is passed to `on_chunk` as the last chunk, unless the GPU ran out of memory.
        In that case this raises GroupLostError, which fails the whole runner and not just this request.
        """
        has_default_drafts = self.settings.plan.defaults_to_mtp or self.settings.plan.defaults_to_lookup
        step_timings = list[Mapping[str, float]]()

        def on_event(event: dict[str, Any]) -> bool:
            if "error" in event:
                # A smaller request might succeed, but a shortage shows that the model needs a smaller memory plan.
                if cause := find_gpu_shortage(str(event["error"].get("message")), self._read_log()):
                    raise GroupLostError(f"llama.cpp: {cause}")
                on_chunk(event)
                return True
            if has_default_drafts and "timings" in event and "prompt_progress" not in event:
                step_timings.append(event["timings"])
            return on_chunk(_to_chunk(event)) or bool(event["stop"])

        # Unlike the OpenAI-style route, `/completion` always reports token IDs and accepts them for a vision model.
        self.client.stream("/completion", self._to_request(payload) | {"response_fields": _FINAL_FIELDS}, on_event)
        self._draft_meter.record(step_timings)

    def sample_token(self, payload: Payload) -> Chunk:
        """Return one token without streaming, which would withhold part of a character."""
        fields = ["tokens", "completion_probabilities", "stop_type", "timings"]
        options = {"n_predict": 1, "stream": False, "return_tokens": True, "response_fields": fields}
        return self.client.call("/completion", self._to_request(payload | options))

    def _to_request(self, payload: Payload) -> Payload:
        """Return the body for `/completion`. With images, the prompt becomes one text and a list of image data."""
        request = payload.copy()
        if images := request.pop("images", None):
            texts, image_indexes = self._split_at_images(payload["prompt"])
            request["prompt"] = self._multimodal_prompt(texts, [images[int(index)] for index in image_indexes])
        return request

    def _split_at_images(self, prompt: Sequence[int | str]) -> tuple[list[str], list[str]]:
        """Return the N + 1 texts around a prompt's N image markers, and the image index in each marker."""
        pieces = IMAGE_MARKER.split(self._join_prompt(prompt))
        return pieces[::2], pieces[1::2]

    def _multimodal_prompt(self, texts: Sequence[str], images: Sequence[str]) -> dict[str, object]:
        marker = self.client.call("/props")["media_marker"]
        text = marker.join(defuse_text(text, marker) for text in texts)
        return {"prompt_string": text, "multimodal_data": images}

    def _join_prompt(self, parts: Sequence[int | str]) -> str:
        """Decode a prompt of token IDs and texts into one text. Omit a leading BOS, which the server adds again."""
        bos, _ = self.added_tokens
        if parts[0] in bos:
            parts = parts[1:]
        token_ids = [part for part in parts if isinstance(part, int)]
        decoded_tokens = iter(self.client.token_bytes(token_ids))
        data = b"".join(part.encode() if isinstance(part, str) else next(decoded_tokens) for part in parts)
        return data.decode(errors="replace")

    def _count_image_tokens(self, image: str) -> int:
        """Return how many tokens an image takes, and cache that.

        The tokenizer takes no images. So send the image with a whole context of padding: the server rejects that
        prompt, and its error has the exact length.
        """
        key = _identify_image(image)
        if (count := self._image_tokens.get(key)) is not None:
            return count
        n_padding = int(self.client.call("/props")["default_generation_settings"]["n_ctx"])
        padding = self.metadata.special_tokens[-1] * n_padding  # Each copy of a special token stays one token.
        prompt = self._multimodal_prompt(texts=("", padding), images=[image])  # The image goes between the texts.
        error = self.client.call("/completion", {"prompt": prompt, "n_predict": 1}).get("error", {})
        if "n_prompt_tokens" not in error:
            raise EngineError(f"llama.cpp cannot read the image: {error.get('message')}", "bad_request")
        n_added_tokens = sum(map(len, self.added_tokens))
        count = int(error["n_prompt_tokens"]) - n_padding - n_added_tokens
        if len(self._image_tokens) >= _MAX_COUNTED_IMAGES:
            self._image_tokens.clear()
        self._image_tokens[key] = count
        return count


def _identify_image(image: str) -> int:
    """Return a negative pseudo-token that is derived from an image's content, and is never `_IMAGE_FILLER_TOKEN`."""
    return _IMAGE_FILLER_TOKEN - 1 - int.from_bytes(salted_digest(image)[:7])


def _to_chunk(event: Mapping[str, Any]) -> Chunk:
    """Convert an event of the native route to OpenAI's format. Progress passes through unchanged."""
    if "prompt_progress" in event:
        return event
    reason = None
    if event["stop"]:
        reason = "length" if event["stop_type"] == "limit" else "stop"
    logprobs = {"content": event.get("completion_probabilities", ())}
    return {
        "choices": [{"text": event["content"], "finish_reason": reason, "logprobs": logprobs}],
        "timings": {**event.get("timings", {}), "predicted_n": event["tokens_predicted"]},
        "tokens": event["tokens"],
    }


def count_step_tokens(context_tokens: int) -> int:
    """Return how much output is reserved at a time. It ignores the load, so that a seed always gives the same text."""
    return max(_MIN_STEP_TOKENS, min(_MAX_STEP_TOKENS, context_tokens // _STEPS_PER_CONTEXT))


def derive_seed(seed: int, step: int) -> int:
    """Return the seed for one of several requests that make up a completion."""
    return int.from_bytes(hashlib.sha256(f"{seed} {step}".encode()).digest()[:4]) >> 1


def as_single_prompt(parts: list[int | str]) -> list[int | str]:
    """Join a list without token IDs, which the server would take for a batch of prompts."""
    texts = [part for part in parts if isinstance(part, str)]
    return ["".join(texts)] if len(texts) == len(parts) else parts


def max_prompt_tokens(parts: Sequence[int | str]) -> int:
    """Bound a prompt's length without a tokenizer: a token per byte, a space before each text, BOS and EOS."""
    return 2 + sum(1 + len(part.encode()) if isinstance(part, str) else 1 for part in parts)


def check_logprob(entry: Chunk, code: str = "generation_failed") -> None:
    """Raise EngineError if a token's logprob is null, which is how the server writes NaN."""
    if entry["logprob"] is None:
        raise NonFiniteLogitsError(code)


def parse_token_id(chunk: Chunk) -> int:
    """Return the ID of a chunk's last token, or -1 if it has none."""
    return int((chunk.get("tokens") or [-1])[-1])
