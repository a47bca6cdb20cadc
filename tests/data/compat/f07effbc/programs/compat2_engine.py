"""An engine plugin that uses the names of 0.2.0. It responds with its request, and embeds a text as its length."""

import base64
import json
import struct

from exo_cli.engine.core.chunks import Embeddings, Usage
from exo_cli.engine.core.shards import draft_name
from exo_cli.engine.core.tasks import EmbeddingParams
from exo_cli.engine.inference import (
    Engine,
    EngineConfig,
    EngineError,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    TextDelta,
)


class EchoEngine:
    seats = 2
    cache_bytes = 0

    def __init__(self, config):
        self._config, self._pending = config, []

    def connect(self, ring, rank):
        raise EngineError("single node only")

    def load(self, model_path, on_progress, cancelled):
        on_progress(len(self._config.shard.layers), self._config.shard.n_layers)
        return LoadResult(model_bytes=1, note="echo")

    def warmup(self, cancelled):
        if cancelled():
            raise OperationCancelledError("warm-up")

    def begin(self, task_id, params, cancelled):
        usage, instance = Usage(prompt_tokens=1, tokens=1), self._config.instance
        if isinstance(params, EmbeddingParams):
            vectors = tuple(base64.b64encode(struct.pack("<f", len(text))).decode() for text in params.inputs)
            self._pending.append((task_id, GenerationResult("stop", usage, embeddings=Embeddings(vectors=vectors))))
            return
        request = {
            "model": instance.model_card.model_id,
            "options": [instance.context_tokens, instance.kv_bits, draft_name(instance.effective_draft), instance.transport],
            "messages": {message.role: message.content for message in params.messages},
            "sampling": params.sampling.model_dump(mode="json", exclude_none=True),
            "benchmark": bool(params.benchmark),
        }
        self._pending.append((task_id, TextDelta(text=json.dumps(request), tokens=1)))
        self._pending.append((task_id, GenerationResult(reason="stop", usage=usage)))

    def step(self):
        outputs, self._pending = self._pending, []
        return outputs

    def skip(self):
        pass

    def follow(self):
        raise EngineError("single node only")

    def close(self):
        self._pending.clear()


def factory(config: EngineConfig, argument: str) -> Engine:
    return EchoEngine(config)
