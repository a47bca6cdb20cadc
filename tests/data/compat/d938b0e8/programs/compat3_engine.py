"""An engine plugin that uses the names of 0.3.0. It reports prefill progress and responds with its request."""

import json

from exo_cli.engine.core.chunks import PrefillProgress, Usage
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.inference import (
    ElasticCache,
    Engine,
    EngineConfig,
    EngineError,
    EngineResources,
    GenerationResult,
    LoadResult,
    ReconnectableEngine,
    TextDelta,
)


class EchoEngine:
    max_concurrent_requests = 2
    cache_bytes = 0
    report_seconds = 0.01

    def __init__(self, config):
        self._config, self._pending = config, []

    def connect(self, ring, rank):
        raise EngineError("single node only")

    def disconnect(self):
        self._pending.clear()

    def load(self, model_path, on_progress, cancelled):
        resources: EngineResources = self._config.resources
        assert not resources.is_interrupted()
        assert (resources.ring_key, resources.rdma_devices, resources.draft_path, resources.adapter_path) == (None,) * 4
        on_progress(len(self._config.shard.layers), self._config.shard.n_layers)
        return LoadResult(model_bytes=1, note="echo")

    def warmup(self, cancelled):
        pass

    def set_spare_bytes(self, spare_bytes):
        assert len(spare_bytes) == 1

    def add_request(self, task_id, params, cancelled):
        instance: Instance = self._config.instance
        request = {
            "model": instance.model_card.model_id,
            "context_tokens": instance.context_tokens,
            "adapter": instance.adapter,
            "messages": {message.role: message.content for message in params.messages},
            "sampling": params.sampling.with_defaults(Sampling(top_k=3)).model_dump(mode="json", exclude_none=True),
            "reasoning_budget": params.reasoning_budget,
            "relax_schema": params.relax_schema,
            "tokenizer_query": params.tokenizer_query,
        }
        outputs = (
            TextDelta(text="", tokens=0, prefill=PrefillProgress(prefilled_tokens=1, prompt_tokens=2, cached_tokens=1)),
            TextDelta(text=json.dumps(request), tokens=2),
            GenerationResult(reason="stop", usage=Usage(prompt_tokens=2, tokens=2, reasoning_tokens=1)),
        )
        self._pending += [(task_id, output) for output in outputs]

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
    engine = EchoEngine(config)
    assert isinstance(engine, ElasticCache) and isinstance(engine, ReconnectableEngine)
    return engine
