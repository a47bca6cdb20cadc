"""Prefix reuse for caches that cannot be trimmed, with a template that drops its generation suffix from the history."""

import random
from contextlib import ExitStack
from functools import partial

import pytest

from exo_cli.engine.core.placement.runtime_memory import CacheBudget, RuntimeMemory
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.strategies import tensor
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import prefixes
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.fallbacks import list_fallbacks
from exo_cli.engine.inference.mlx.caches import rank_cache
from exo_cli.engine.inference.mlx.caches.quantized_cache import quantize_kv_cache
from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, SchedulerConfig
from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.mlx.model_runner import LocalModelRunner
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.store.inventory import card_from_folder
from tests.engine.inference.rank_groups import RunnerGroup
from tests.engine.inference.rank_worker import load_stage
from tests.support.tiers import sample
from tests.support.tiny_architectures import CONFIGS, VARIANTS, write_tiny_model

pytestmark = pytest.mark.long

TEMPLATE = "{% for m in messages %}[{{ m.role[0] }}]{{ m.content }}{% endfor %}[a]{{ '(hm' if add_generation_prompt }}"
HEADER_TOKENS = len("[a](hm") + 1
"""How far the last checkpoint lies before the end of a prompt."""
SYSTEM = "Answer briefly and politely."


def chat(*turns, system=SYSTEM):
    messages = [ChatMessage(role=("user", "assistant")[index % 2], content=text) for index, text in enumerate(turns)]
    return ChatParams(
        messages=(ChatMessage(role="system", content=system), *messages),
        sampling=Sampling(temperature=0, max_tokens=3),
        top_logprobs=1,
    )


FIRST, SECOND_TURN, OTHER = chat("What is a cat?"), chat("What is a cat?", "A pet.", "Why?"), chat("Name a dog.")


write_model = partial(write_tiny_model, chat_template=TEMPLATE)


class Server:
    """A scheduler with exactly the memory that placement reserves."""

    def __init__(self, folder, context=1024, kv_bits=None, disk=None, disk_bytes=1 << 30):
        card = card_from_folder(folder, "m", "folder")
        self.budget = CacheBudget(RuntimeMemory(card, context, on_cpu=True), [range(card.n_layers)])
        stage = load_stage(folder)
        if kv_bits:
            quantize_kv_cache(stage._model, kv_bits)
        self.runner = LocalModelRunner(stage)
        tokenizer = load_tokenizer(folder, open_model_directory(folder, folder).config).without_eos()
        self.runner.rank_cache.files = disk and CacheFiles(disk / "model", disk_bytes)
        config = SchedulerConfig(context, 64, self.budget, lambda: 0, uses_disk=disk is not None)
        self.scheduler = Scheduler(self.runner, tokenizer, config)
        self.logprobs, self.texts = {}, {}

    def submit(self, params, cancelled=lambda: False):
        task_id = str(len(self.logprobs))
        self.logprobs[task_id], self.texts[task_id] = [], ""
        self.scheduler.add_request(task_id, params, cancelled)
        return self.scheduler._prefill_queue[-1]

    def step(self):
        for task_id, output in self.scheduler.step():
            if isinstance(output, Exception):
                raise output
            self.texts[task_id] += getattr(output, "text", "")
            self.logprobs[task_id] += [token.logprob for token in getattr(output, "logprobs", ())]

    def run(self, params):
        request = self.submit(params)
        while self.scheduler.has_unfinished_requests:
            self.step()
        self.runner.rank_cache.flush()
        return request

    def assert_matches_cold_run(self, request, params):
        self.scheduler._cache_manager.clear()
        self.scheduler._uses_checkpoints, self.scheduler._cache_manager._disk = False, None
        cold = self.run(params)
        assert (cold.cached_tokens, cold.output_tokens) == (0, request.output_tokens)
        assert self.logprobs[cold.task_id]
        assert self.logprobs[request.task_id] == pytest.approx(self.logprobs[cold.task_id], abs=3e-5)


@pytest.mark.parametrize(
    "name",
    sample(
        CONFIGS | VARIANTS,
        "qwen3_5",
        "gpt_oss",
        "deepseek_v32",
        "gemma4_shared_kv",
        "nemotron_h",
        "step3p5",
        rest=pytest.mark.numerics,
    ),
)
@pytest.mark.sweep(3)
def test_later_requests_reuse_the_common_prefix(tmp_path, name):
    server = Server(write_model(tmp_path / "m", name))
    first = server.run(FIRST)
    for request, params in [(server.run(params), params) for params in (SECOND_TURN, OTHER, FIRST)]:
        assert request.cached_tokens >= 0.9 * common_prefix_length(first.prompt, request.prompt)
        server.assert_matches_cold_run(request, params)


@pytest.mark.parametrize("name", ["llama", "gpt_oss", "nemotron_h"])
def test_conversation_that_fills_the_context_is_reused_within_the_reservation(tmp_path, name):
    server, turns = Server(write_model(tmp_path / "m", name), context=512), ["word " * 60]
    previous = server.run(chat(*turns))
    for _ in range(5):
        turns += ["Done.", "Go on now."]
        request = server.submit(chat(*turns))
        while server.scheduler.has_unfinished_requests:
            server.step()
            assert server.runner.kv_caches.size_bytes <= server.budget.reserved_bytes[0]
        assert request.cached_tokens >= len(previous.prompt) - HEADER_TOKENS
        previous = request
    assert server.run(OTHER).cached_tokens > len(SYSTEM)


def test_shared_text_inside_a_message_is_reused_once_seen_twice(tmp_path):
    server, document = Server(write_model(tmp_path / "m", "gpt_oss")), "word " * 12
    for question in ("Who wrote it?", "Is it too long?", "Summarize it."):
        request = server.run(params := chat(document + question))
    assert request.cached_tokens > len(SYSTEM + document)
    server.assert_matches_cold_run(request, params)


def test_siblings_that_differ_in_their_last_word_keep_their_own_checkpoints(tmp_path):
    server, questions = Server(write_model(tmp_path / "m", "qwen3_5")), ["word " * 20 + name for name in "AB"]
    server.scheduler._cache_manager.set_spare_bytes([1 << 30])
    for question in questions:
        first = server.run(chat(question))
    for question in questions:
        assert server.run(chat(question, "Done.", "Go on.")).cached_tokens >= len(first.prompt) - HEADER_TOKENS


def test_user_turn_keeps_its_checkpoint_through_tool_steps(tmp_path):
    template = TEMPLATE.replace(
        "{{ m.content }}",
        "{{ '(hm' if m.role == 'assistant' and 'user' not in messages[loop.index:] | map(attribute='role') }}"
        "{{ m.content }}",
    ).replace("[a]{{ '(hm' if add_generation_prompt }}", "{{ '[a](hm' if add_generation_prompt }}")
    server, params = Server(write_tiny_model(tmp_path / "m", "qwen3_5", chat_template=template)), chat("word " * 20)
    first = server.run(params)
    for role in ("tool", "tool", "tool", "user"):
        step = ChatMessage(role="assistant", content="Let me look."), ChatMessage(role=role, content="A long result.")
        last = server.run(params := params.model_copy(update={"messages": (*params.messages, *step)}))
    assert last.cached_tokens >= len(first.prompt) - 8


@pytest.mark.parametrize("name", ["qwen3_5", "gpt_oss"])
def test_part_of_a_system_prompt_is_reused_while_memory_is_spare(tmp_path, monkeypatch, name):
    monkeypatch.setattr(prefixes, "_MIN_INTERVAL_TOKENS", 64)
    server, system = Server(write_model(tmp_path / "m", name), context=512), "word " * 90
    server.scheduler._cache_manager.set_spare_bytes([1 << 30])
    server.run(chat("Go.", system=system))
    subagent = server.run(params := chat("Help.", system=system[:280] + "other tools"))
    assert subagent.cached_tokens == 256
    server.assert_matches_cold_run(subagent, params)


def test_checkpoints_in_a_system_prompt_give_way_to_the_conversation(tmp_path, monkeypatch):
    monkeypatch.setattr(prefixes, "_MIN_INTERVAL_TOKENS", 32)
    server, system = Server(write_model(tmp_path / "m", "qwen3_5"), context=512), "word " * 90
    server.scheduler._cache_manager.set_spare_bytes([1 << 30])
    first = server.run(chat("What is a cat?", system=system))
    assert server.runner.kv_caches.size_bytes > server.budget.reserved_bytes[0]
    server.scheduler._cache_manager.set_spare_bytes([0])
    second = server.run(params := chat("What is a cat?", "A pet.", "Why?", system=system))
    assert server.runner.kv_caches.size_bytes <= server.budget.reserved_bytes[0]
    assert second.cached_tokens >= len(first.prompt) - HEADER_TOKENS
    server.assert_matches_cold_run(second, params)


@pytest.mark.parametrize("name", ["gpt_oss", "nemotron_h"])
def test_overlapping_and_cancelled_requests_leak_no_checkpoints(tmp_path, name):
    server, rng, cancelled, requests = Server(write_model(tmp_path / "m", name)), random.Random(0), set(), []
    for index in range(16):
        params = chat(*rng.choices(("One question.", "Two questions."), k=rng.choice((1, 3))), system="s" * (index % 3))
        requests.append((server.submit(params, lambda index=index: index in cancelled), params))
        for _ in range(rng.randrange(5)):
            server.step()
        if rng.random() < 0.3:
            cancelled.add(index)
    server.run(FIRST)
    server.scheduler._cache_manager.ensure_capacity([1 << 20])
    assert server.runner.kv_caches.size_bytes == 0
    for index in set(range(16)) - cancelled:
        server.assert_matches_cold_run(*requests[index])


def check_split_reuse(tmp_path, name, ranks, kv_bits=None, **instance):
    """Check prefix reuse on runner processes, against cold runs in this process."""
    folder = write_model(tmp_path / "m", name)
    server = Server(folder, kv_bits=kv_bits)
    fields = {"model_card": card_from_folder(folder, "m", "folder"), "kv_bits": kv_bits}
    with ExitStack() as stack:
        group = RunnerGroup(stack, folder, ranks, precisions=["stored"] * ranks, **fields, **instance)
        first = server.run(FIRST)
        for index, params in enumerate((FIRST, SECOND_TURN, OTHER)):
            server.scheduler._cache_manager.clear()
            cold = server.run(params)
            group.submit_params(f"t-{index}", params)
            cached_tokens = group.done(f"t-{index}")[0].usage.cached_tokens
            assert cached_tokens >= 0.9 * common_prefix_length(first.prompt, cold.prompt) * (index > 0)
            assert group.text(f"t-{index}") == server.texts[cold.task_id]
        # Together these exceed the reservation, so rank 0 asks all ranks for their free memory.
        for index in range(4):
            group.submit_params(f"c-{index}", OTHER)
        for index in range(4):
            group.done(f"c-{index}")
            assert group.text(f"c-{index}") == group.text("t-2")
        group.stop()


def test_pipeline_reuses_checkpoints_and_quantized_caches_of_later_ranks(tmp_path):
    check_split_reuse(tmp_path, "gemma4", 2, kv_bits=8)


def test_pipeline_whose_first_rank_has_only_recurrent_state(tmp_path):
    check_split_reuse(tmp_path, "qwen3_5", 2, borders=(0, 1, 6))


@pytest.mark.numerics
@pytest.mark.parametrize("name", CONFIGS)
def test_pipeline_reuses_prefixes(tmp_path, name):
    check_split_reuse(tmp_path, name, 3, borders=(0, 1, 4, 6))


@pytest.mark.numerics
@pytest.mark.parametrize("name", sorted(tensor.architectures.intersection(CONFIGS)))
def test_tensor_group_reuses_prefixes(tmp_path, name):
    check_split_reuse(tmp_path, name, 2, strategy="tensor")


@pytest.mark.numerics
def test_tensor_group_reuses_quantized_caches(tmp_path):
    check_split_reuse(tmp_path, "qwen3_5", 2, kv_bits=8, strategy="tensor")


def test_a_failure_to_save_is_reported_until_a_prefix_is_saved(tmp_path, monkeypatch):
    def run_out_of_memory(*_args):
        raise MemoryError

    def save(params):
        server.run(params)
        return [fallback.cause for fallback in list_fallbacks()]

    server = Server(write_model(tmp_path / "m", "llama"), disk=tmp_path / "disk")
    with monkeypatch.context() as patch:
        patch.setattr(rank_cache, "save_layers", run_out_of_memory)
        assert save(FIRST) == ["saving a prefix failed with MemoryError"]
    assert save(OTHER) == []
