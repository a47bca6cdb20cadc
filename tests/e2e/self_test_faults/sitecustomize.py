"""Faults for one node and its subprocesses, named in EXO_TEST_FAULTS. Python imports this from PYTHONPATH."""

import os
import sys

FAULTS = os.environ["EXO_TEST_FAULTS"].split()
ARGUMENTS = " ".join(sys.orig_argv)


def keep_one_model():
    from exo_cli.engine.inference.mlx.self_test.models import CONFIGS

    for name in CONFIGS.keys() - {os.environ.get("EXO_TEST_MODEL", "full")}:
        del CONFIGS[name]


def shorten_workload():
    from exo_cli.engine.core.protocol import self_test

    self_test.PROMPTS["alone"] = (self_test.PROMPTS["alone"][0][:140],)
    self_test.CONTEXT_TOKENS, self_test.SPEED_TOKENS = 256, 8


def hide_other_hosts_files():
    from exo_cli.engine.store.pinned import PinnedModels

    PinnedModels.candidates = lambda *_: {}


def break_matmul():
    """Make the CPU kernels return 0 for one output in sixteen."""
    from exo_kernels.gemm import matmul

    initialize = matmul.WeightMatrix.__init__

    def initialize_wrongly(self, module):
        for name in {"scales", "biases"} & module.keys():
            module[name][..., ::16, :] = 0
        initialize(self, module)

    matmul.WeightMatrix.__init__ = initialize_wrongly


def swap_batch_rows():
    from exo_cli.engine.inference.mlx.generation import decode_batch

    sample = decode_batch.sample_batch
    decode_batch.sample_batch = lambda requests, logits: sample(requests, logits[::-1] if len(requests) > 1 else logits)


def corrupt_sent_activations():
    from exo_cli.engine.inference.mlx.parallel.ring import Ring

    send = Ring.send
    Ring.send = lambda self, header, hidden=None: send(self, header, hidden if hidden is None else -hidden)


if "short" in FAULTS:
    shorten_workload()
if "no-mlx" in FAULTS:
    sys.modules["mlx"] = None
elif "--self-test-" in ARGUMENTS:
    if "one-model" in FAULTS:
        keep_one_model()
elif "runner.child" in ARGUMENTS:
    for fault, inject in {"kernel": break_matmul, "batch": swap_batch_rows, "link": corrupt_sent_activations}.items():
        if fault in FAULTS:
            inject()
elif "node start" in ARGUMENTS and "remote" in FAULTS:
    hide_other_hosts_files()
