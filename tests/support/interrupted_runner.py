"""A runner in which a command interrupts each idle prefill after its first chunk."""

import runpy

from exo_cli.engine.inference.llamacpp.completion import Completion
from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler
from exo_cli.engine.runner import idle_prefill
from exo_cli.engine.runner.worker import Inbox

inboxes = []


def call_after(owner, name, function):
    method = getattr(owner, name)

    def call(self, *arguments):
        result = method(self, *arguments)
        function(self)
        return result

    setattr(owner, name, call)


if __name__ == "__main__":
    idle_prefill._DELAY_SECONDS = 0.0
    call_after(Inbox, "start", inboxes.append)
    call_after(Scheduler, "_prefill", lambda _: inboxes[0].wake())
    call_after(Completion, "_prefill_to", lambda _: inboxes[0].wake())
    runpy.run_module("exo_cli.engine.runner.child", run_name="__main__")
