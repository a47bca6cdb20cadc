"""Speculative decoding gives the output of plain decoding, whatever is drafted."""

import random
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import mlx.core as mx
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference.mlx.caches.kv_cache import iter_leaf_caches
from exo_cli.engine.inference.mlx.generation import decode_batch
from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler
from exo_cli.engine.inference.mlx.spec_decode.draft_model import DraftModel, has_same_vocabulary
from exo_cli.engine.inference.mlx.spec_decode.proposers import PromptLookup
from exo_cli.engine.inference.mlx.spec_decode.speculation import Drafter, SpeculationConfig
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.store.inventory import card_from_folder
from tests.engine.inference.fake_ring import FixedCosts, UnlimitedBudget
from tests.engine.inference.mlx.test_checkpoints import FIRST, Server, write_model
from tests.engine.inference.rank_groups import ENCRYPTED, RunnerGroup
from tests.engine.inference.rank_worker import load_stage
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.tiers import sample
from tests.support.tiny_architectures import CONFIGS

pytestmark = pytest.mark.long

COSTS = {3: 1.3, 7: 2.0}
TOLERANCE = 1e-5
QUANTIZED_CACHE_TOLERANCE = 1e-3
"""A rounding error can move a cached value to the next quantization level."""


@pytest.fixture(scope="module", autouse=True)
def llama(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("speculation") / "m", "llama")


def chat(**sampling):
    return FIRST.model_copy(
        update={"sampling": Sampling(**{"temperature": 1, "seed": 3, "max_tokens": 20, **sampling})}
    )


def enable_speculation(server, draft_model=None):
    server.runner.clear()
    speculation = SpeculationConfig(FixedCosts(COSTS), draft_model, UnlimitedBudget())
    config = replace(server.scheduler._config, speculation=speculation)
    server.scheduler = Scheduler(server.runner, server.scheduler._tokenizer, config)
    return server


def compare_with_plain(monkeypatch, server, params, tolerance=TOLERANCE):
    """Draft the plain response with every fifth token wrong, and compare the output and the cached prefix."""
    plain = server.run(params)
    script = [token ^ (index % 5 == 4) for index, token in enumerate([*plain.output_tokens, *[9] * 7])]
    monkeypatch.setattr(Drafter, "is_promising", lambda _: True)
    monkeypatch.setattr(Drafter, "propose", lambda self: script[len(self.request.output_tokens) :][:7])
    request = enable_speculation(server).run(params)
    assert (request.output_tokens, request.finish_reason) == (plain.output_tokens, plain.finish_reason)
    assert server.texts[request.task_id] == server.texts[plain.task_id]
    assert server.logprobs[request.task_id] == pytest.approx(server.logprobs[plain.task_id], abs=tolerance)
    for cache_id, entry in server.scheduler._cache_manager._prefixes.entries.items():
        leaves = iter_leaf_caches(server.runner.kv_caches.get(cache_id))
        assert {leaf.offset for leaf in leaves if hasattr(leaf, "offset")} - {0} == {len(entry.tokens)}
    return request


@pytest.mark.parametrize(
    "name",
    sample(CONFIGS, "qwen3_5", "gpt_oss", "deepseek_v32", "gemma4", "llama", "nemotron_h", rest=pytest.mark.numerics),
)
@pytest.mark.sweep(3)
def test_every_architecture_speculates_exactly(monkeypatch, tmp_path, name):
    server = Server(write_model(tmp_path / "m", name))
    request = compare_with_plain(monkeypatch, server, chat(max_tokens=7))
    assert request.accepted_draft_tokens == 5


@pytest.mark.parametrize("eager", [False, True])
@pytest.mark.parametrize(
    ("sampling", "options"),
    [
        ({"temperature": 0}, {"kv_bits": 8}),
        ({"top_k": 5, "frequency_penalty": 1.5, "repetition_penalty": 1.3}, {}),
        ({"max_tokens": None}, {"context": 72}),
    ],
)
def test_sampling_and_limits_are_unchanged(monkeypatch, llama, eager, sampling, options):
    server = Server(llama, **options)
    server.runner._eager = eager
    tolerance = QUANTIZED_CACHE_TOLERANCE if "kv_bits" in options else TOLERANCE
    request = compare_with_plain(monkeypatch, server, chat(**sampling), tolerance)
    assert 0 < request.accepted_draft_tokens < request.draft_tokens


@pytest.mark.parametrize("name", sample(["qwen3_5", "gpt_oss", "nemotron_h"], "qwen3_5", rest=pytest.mark.numerics))
def test_speculation_stays_within_the_reservation_and_saves_a_correct_prefix(monkeypatch, tmp_path, name):
    folder = write_model(tmp_path / "m", name)
    server, sizes = Server(folder, context=80, disk=tmp_path), []
    step, server.scheduler._cache_manager._disk = server.step, None
    server.step = lambda: step() or sizes.append(server.runner.kv_caches.size_bytes)
    request = compare_with_plain(monkeypatch, server, chat(max_tokens=18))
    assert max(sizes) <= server.budget.reserved_bytes[0]
    params = FIRST.model_copy(update={"raw": True, "prompt_token_ids": (*request.tokens, 5)})
    restarted = Server(folder, disk=tmp_path)
    follow_up = restarted.run(params)
    assert follow_up.cached_tokens >= len(request.tokens) - 1
    restarted.assert_matches_cold_run(follow_up, params)


def test_grammar_and_stop_string_apply_within_a_draft(monkeypatch, llama):
    for stop, text in (((), '"abcdefghijk"'), (("ef",), '"abcd')):
        server = Server(llama)
        server.scheduler._tokenizer = replace(server.scheduler._tokenizer, eos_token_ids=frozenset({0}))
        params = chat().model_copy(update={"stop": stop, "json_schema": '{"const": "abcdefghijk"}'})
        request = compare_with_plain(monkeypatch, server, params)
        assert request.accepted_draft_tokens
        assert server.texts[request.task_id].strip() == text


@pytest.mark.parametrize("seed", range(4))
def test_eos_is_replaced_only_within_the_reasoning_of_a_presampled_draft(monkeypatch, llama, seed):
    monkeypatch.setattr(decode_batch, "device", SimpleNamespace(on_gpu=lambda: True))
    server = Server(llama)
    letter, end, eos = server.scheduler._tokenizer.encode("a}!")
    tokenizer = replace(server.scheduler._tokenizer, reasoning_markers=ReasoningMarkers("{", "}"))
    server.scheduler._tokenizer = replace(tokenizer, eos_token_ids=frozenset({eos}))
    messages = (ChatMessage(role="user", content="hi"), ChatMessage(role="assistant", content="{a"))
    params = chat(seed=seed).model_copy(update={"messages": messages, "logit_bias": ((letter, 100), (eos, 100))})
    request = compare_with_plain(monkeypatch, server, params)
    assert [token for token in request.output_tokens if token != letter] == [end, eos]


def test_draft_model_follows_a_request_into_and_out_of_a_batch(llama):
    server, card = Server(llama), card_from_folder(llama, "m", "folder")
    params = chat(max_tokens=50), chat(seed=4, max_tokens=5)
    expected = [server.run(each).output_tokens for each in params]
    large = card.model_copy(update={"storage_bytes": 20 * card.storage_bytes})
    first = enable_speculation(server, DraftModel(load_stage(llama), card, large, 1024)).submit(params[0])
    for _ in range(3):
        server.step()
    drafted, second = first.draft_tokens, server.run(params[1])
    assert [first.output_tokens, second.output_tokens] == expected
    assert first.accepted_draft_tokens == first.draft_tokens > drafted > 0, "the same weights draft perfectly"


def test_draft_model_prefills_again_for_another_account(monkeypatch, llama):
    card, starts = card_from_folder(llama, "m", "folder"), []
    model = DraftModel(load_stage(llama), card, card.model_copy(update={"storage_bytes": 1 << 40}), 1024)
    server, prefill = enable_speculation(Server(llama), model), model._prefill_chunk
    monkeypatch.setattr(model, "_prefill_chunk", lambda *args: starts.append(args[1]) or prefill(*args))
    is_reused = []
    for salt in ("", "", "guest"):
        starts.clear()
        server.run(chat().model_copy(update={"cache_salt": salt}))
        is_reused.append(starts[0] > 0)
    assert is_reused == [False, True, False]


def test_windows_are_not_timed_while_another_request_prefills(monkeypatch, llama):
    server, timed = enable_speculation(Server(llama)), []
    monkeypatch.setattr(Drafter, "_plan", lambda self: self._update() or (3, None))
    monkeypatch.setattr(FixedCosts, "record_window", lambda *_: timed.append(prefilling.num_computed_tokens) or 1.3)
    drafting = server.submit(chat(max_tokens=100))
    while not drafting.output_tokens:
        server.step()
    prefilling = server.submit(chat().model_copy(update={"raw": True, "prompt_token_ids": (7,) * 300}))
    while drafting.draft_tokens < 6:
        server.step()
    assert (timed, prefilling.output_tokens) == ([], [])
    prefilling.cancelled = lambda: True
    server.step()
    assert len(timed) == 1


@pytest.mark.parametrize("name", ["qwen3_5", "gpt_oss"])
def test_draft_model_with_untrimmable_caches_recovers_from_rejections_and_new_turns(tmp_path, name):
    folder = write_model(tmp_path / "m", name)
    stage, card = load_stage(folder), card_from_folder(folder, "m", "folder")
    model, prompt = DraftModel(stage, card, card, 1024), list(range(40))

    def sample_checked(tokens, logits, offset):
        expected = stage.compute_logits(stage.forward_tokens(mx.array([tokens + [7] * offset]), stage.new_cache()))
        assert mx.allclose(logits, expected, rtol=0, atol=5e-6)
        return 7

    def propose(tokens, prompt_length):
        return model.propose(tokens, 3, partial(sample_checked, tokens), prompt_length)

    assert propose([*prompt, 1], 40) == [], "prefill stops for a snapshot"
    for response in ([1], [1, 7, 2], [1, 7, 2, 7, 7, 7, 3]):
        assert propose(prompt + response, 40) == [7] * 3
    assert propose([*prompt[:35], 9, 9, 9, 9, 9, 1], 40) == [7] * 3, "the next turn resumes from the snapshot"


def test_vocabularies_of_equal_size_are_compared_by_token(llama):
    tokenizer = Server(llama).scheduler._tokenizer
    shifted = replace(tokenizer, decode=lambda tokens: tokenizer.decode([token + 1 for token in tokens]))
    assert [has_same_vocabulary(tokenizer, other, tokenizer.vocab_size) for other in (tokenizer, shifted)] == [
        True,
        False,
    ]


def test_lookup_continues_the_longest_match():
    assert PromptLookup([1, 2, 3, 4, 5, 9, 3, 8, 2, 3]).propose(2) == [4, 5]
    assert PromptLookup([7, 1, 2, 1, 2]).propose(5) == [1, 2, 1, 2, 1]
    assert PromptLookup([1]).acceptance_rates()[0] == 0


@pytest.mark.parametrize("edit", [[90], [90, 91, 10], [11]], ids=["replacement", "insertion", "deletion"])
def test_lookup_resumes_after_an_edit(edit):
    lookup = PromptLookup([*range(20), 11, 77, 10, 77])
    for token in [*range(10), *edit, *([] if edit == [11] else [11])]:
        lookup.append(token)
    assert lookup.propose(3) == [12, 13, 14]
    assert lookup.acceptance_rates()[0] > 0.75


def test_lookup_backs_off_on_unpredictable_text_and_recovers(llama):
    request = Server(llama).submit(chat(max_tokens=900))
    drafter, drafts = Drafter(request, SpeculationConfig(FixedCosts(COSTS), budget=UnlimitedBudget())), []
    noise = random.Random(0).choices(range(10), k=800)
    for token in noise + noise[:20]:
        request.output_tokens.append(token)
        drafts.append(drafter.propose())
    assert sum(map(bool, drafts[600:800])) < 20
    assert drafts[-1] == noise[20:27]


@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
def test_split_model_trims_rejected_drafts_on_every_rank(llama, strategy):
    server = Server(llama)
    # One token repeats until the penalty outweighs its bias. That ends a draft.
    [token] = server.scheduler._tokenizer.encode("a")
    params = chat(max_tokens=40, temperature=0, frequency_penalty=2).model_copy(update={"logit_bias": ((token, 48.0),)})
    plain, card = server.run(params), card_from_folder(llama, "m", "folder")
    environment = blas_environment(llama.parent, 1) | {"FIXED_COSTS": "1"}
    child = partial(RunnerProcess, module="tests.support.forced_drafts", env=environment)
    fields = {"strategy": strategy, "model_card": card, "draft": "lookup"}
    with ExitStack() as stack:
        group = RunnerGroup(stack, llama, 2, child=child, precisions=["stored"] * 2, **fields, **ENCRYPTED)
        group.submit_params("t-1", params)
        usage = group.done("t-1")[0].usage
        assert group.text("t-1") == server.texts[plain.task_id]
        assert 0 < usage.accepted_draft_tokens < usage.draft_tokens
        group.stop()
