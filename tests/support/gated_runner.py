"""A runner whose answers cannot end before a test interrupts them, however late it does so.

Once a task has reported GATE_TOKENS tokens, the engine waits until that task is cancelled, the runner is told to
disconnect, or the process receives SIGUSR1.
"""

import runpy
import signal
import time
from collections import Counter

from exo_cli.engine.runner.worker import Worker

GATE_TOKENS = 50
n_tokens, signals = Counter(), []
send_step = Worker._send_step


def send_step_and_wait(worker, texts, images):
    send_step(worker, texts, images)
    worker._next_report_at = 0.0  # Report every step, so that none passes the gate in a batch of others.
    for text in texts:
        n_tokens[text.task_id] += text.tokens
        while n_tokens[text.task_id] >= GATE_TOKENS and not (signals or worker._is_cancelled(text.task_id)):
            time.sleep(0.01)


if __name__ == "__main__":
    Worker._send_step = send_step_and_wait
    signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    runpy.run_module("exo_cli.engine.runner.child", run_name="__main__")
