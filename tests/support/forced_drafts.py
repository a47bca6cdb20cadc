"""A runner whose drafts are the first response to the same prompt, with random errors.

Its environment sets ACCEPTANCE, the probability that a draft token is right; without it, drafts come from the real
prompt lookup. With FIXED_COSTS it drafts whatever it measures. With FATAL_WINDOW=N, a rank other than 0 is killed as it
starts to verify its Nth draft.
"""

import itertools
import os
import random
import runpy
import signal
from functools import partial

from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.mlx.loading import shard_loader
from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank
from exo_cli.engine.inference.mlx.spec_decode import speculation
from exo_cli.engine.inference.mlx.spec_decode.draft_costs import MAX_DRAFT_TOKENS, WindowCost
from tests.engine.inference.fake_ring import FixedCosts, UnlimitedBudget

ACCEPTANCE = float(os.environ.get("ACCEPTANCE", "0"))
rng, sequences, windows = random.Random(0), [], itertools.count(1)
finish_request, receive_frame = Request.finish, FollowerRank._receive_frame


class ScriptedLookup(speculation.PromptLookup):
    def __init__(self, tokens):
        super().__init__(tokens)
        known = next((sequence for sequence in sequences if sequence[: len(tokens)] == tokens), [])
        self._script = [token ^ (rng.random() > ACCEPTANCE) for token in known]

    def append(self, token):
        self.n_correct = self.n_correct + 1 if [token] == self.propose(1) else 0
        self.tokens.append(token)

    def acceptance_rates(self, length=MAX_DRAFT_TOKENS):
        return [ACCEPTANCE * bool(self._script)] * length

    def propose(self, length):
        return [*self._script[len(self.tokens) :], *[0] * length][:length]


class PipelineCosts(FixedCosts):
    """Makes a pipeline send further windows behind the first."""

    def estimate_windows(self, *, explore):
        return {length: WindowCost(1.1, 0.3) for length in (1, 3, MAX_DRAFT_TOKENS)[: rng.choice((1, 2, 3, 3))]}


def record_response(request, reason):
    sequences.append(request.prompt + request.output_tokens)
    return finish_request(request, reason)


def receive_or_die(follower):
    header = receive_frame(follower)
    if header.tentative and str(next(windows)) == os.environ.get("FATAL_WINDOW"):
        os.kill(os.getpid(), signal.SIGKILL)
    return header


if __name__ == "__main__":
    Request.finish, FollowerRank._receive_frame = record_response, receive_or_die
    if "ACCEPTANCE" in os.environ:
        speculation.PromptLookup = ScriptedLookup
    if "FIXED_COSTS" in os.environ:
        costs = PipelineCosts(dict.fromkeys((1, 3, MAX_DRAFT_TOKENS), 1.1))
        shard_loader.SpeculationConfig = partial(speculation.SpeculationConfig, costs, budget=UnlimitedBudget())
    runpy.run_module("exo_cli.engine.runner.child", run_name="__main__")
