"""The engine that the homes of 0.1.0 to 0.3.0 name. It responds with its request, and embeds a text as its length."""

import base64
import json
import struct

from exo_cli.api import EmbeddingParams, Embeddings, Engine, GenerationResult, LoadResult, Sampling, TextDelta, Usage
from exo_cli.engine.core.instance import display_value


class EchoEngine(Engine):
    max_concurrent_requests = 2
    cache_bytes = 0

    def __init__(self, config, argument):
        self._instance, self._pending = config.instance, []

    def load(self, model_path, on_progress, cancelled):
        return LoadResult(model_bytes=1)

    def add_request(self, task_id, params, cancelled):
        usage, instance = Usage(prompt_tokens=1, tokens=1), self._instance
        if isinstance(params, EmbeddingParams):
            vectors = tuple(base64.b64encode(struct.pack("<f", len(text))).decode() for text in params.inputs)
            self._pending.append((task_id, GenerationResult("stop", usage, embeddings=Embeddings(vectors=vectors))))
            return
        request = {
            "model": instance.model_card.model_id,
            "context_tokens": instance.context_tokens,
            "adapter": instance.adapter,
            "options": [
                instance.context_tokens,
                instance.kv_bits,
                display_value(instance.effective_draft),
                instance.transport,
            ],
            "messages": {message.role: message.content for message in params.messages},
            "sampling": params.sampling.with_defaults(Sampling(top_k=3)).model_dump(mode="json", exclude_none=True),
            "benchmark": bool(params.benchmark),
            "reasoning_budget": params.reasoning_budget,
            "relax_schema": params.relax_schema,
            "tokenizer_query": params.tokenizer_query,
        }
        self._pending.append((task_id, TextDelta(text=json.dumps(request), tokens=1)))
        self._pending.append((task_id, GenerationResult("stop", usage)))

    def step(self):
        outputs, self._pending = self._pending, []
        return outputs
