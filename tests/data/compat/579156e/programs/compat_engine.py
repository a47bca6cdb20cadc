"""An engine plugin that responds with the request it received. It has only the members of the released protocol."""

import json

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import CalledOffError, Engine, EngineError, Loaded, Piece, Result, Setting


class EchoEngine:
    seats = 2
    cache_bytes = 0

    def __init__(self, setting, argument):
        self._setting, self._argument, self._pending = setting, argument, []

    def connect(self, ring, rank):
        raise EngineError("single node only")

    def load(self, model_path, on_progress, cancelled):
        if self._argument == "fail":
            raise EngineError("load failed", code="load_failed")
        on_progress(self._setting.shard.end_layer, self._setting.shard.n_layers)
        return Loaded(model_bytes=1, note="echo")

    def warmup(self, cancelled):
        if cancelled():
            raise CalledOffError("warm-up")

    def begin(self, task_id, params, cancelled):
        if not isinstance(params, ChatParams):
            raise EngineError("text only", code="bad_request")
        request = {
            "model": self._setting.instance.model_card.model_id,
            "messages": {message.role: message.content for message in params.messages},
            "sampling": params.sampling.model_dump(mode="json", exclude_none=True),
        }
        self._pending.append((task_id, Piece(text=json.dumps(request), tokens=1, kind="text")))
        self._pending.append((task_id, Result(reason="stop", usage=Usage(prompt_tokens=1, tokens=1))))

    def step(self):
        outputs, self._pending = self._pending, []
        return outputs

    def skip(self):
        pass

    def follow(self):
        raise EngineError("single node only")

    def close(self):
        self._pending.clear()


def factory(setting: Setting, argument: str) -> Engine:
    return EchoEngine(setting, argument)
