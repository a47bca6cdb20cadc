"""What the prefix cache of every engine must reuse, for full attention, recurrent states and sliding windows."""

import json
import signal
import sys

import psutil
import pytest

from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.models.gguf_mlx import converted_card
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.stable_prompts import digest_message
from exo_cli.engine.core.tasks import ChatMessage, PartialResponse, TokenizerQuery
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference.prefixes import MIN_IDLE_PREFILL_TOKENS
from exo_cli.engine.runner.protocol import Generate, LimitCache, Memory, PauseIdlePrefill, Step
from exo_cli.engine.store.inventory import read_gguf
from exo_cli.engine.system.home.saved_prefixes import UNSAVED_TAG, delete_saved_prefixes, ensure_history_tag
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.engine.inference.llamacpp.random_gguf import CACHE_KINDS, write_cache_model, write_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.runner.child_harness import RunnerProcess, plan_llamacpp
from tests.support.agent_traffic import (
    CALL_TOKENS,
    FINAL_ANSWER,
    MAX_PREFILL_RATIO,
    TEMPLATE,
    add_reply,
    count_unshared_tokens,
    invent_agent_traffic,
    invent_conversation,
    invent_text,
    rewind,
)

CONTEXT, SPARE_BYTES = 2304, 1 << 30
IN_CI = {("mlx", "recurrent"), ("llamacpp", "full"), ("llamacpp", "recurrent")}
CASES = [
    pytest.param(
        (engine, kind),
        id=f"{engine}-{kind}",
        marks=pytest.mark.long if (engine, kind) in IN_CI else pytest.mark.numerics,
    )
    for engine in ("mlx", *BACKEND_ENVS)
    for kind in CACHE_KINDS
]


@pytest.fixture(scope="module", params=CASES)
def start(request, tmp_path_factory):
    """A function that starts a runner, with spare memory and any options."""
    (engine, kind), folder = request.param, tmp_path_factory.mktemp("cache")
    tokenizer = {"tokenizer.chat_template": TEMPLATE, "tokenizer.ggml.add_bos_token": False}
    model = write_cache_model(folder / "m.gguf", kind, context=CONTEXT, tokenizer=tokenizer)
    card, headers = read_gguf(model, "tiny")
    fields = {"layers": card.n_layers, "context": CONTEXT, "model_card": card}
    if engine != "mlx":
        fields |= plan_llamacpp(with_gguf_layout(card, headers), CONTEXT)

    def start_runner(*options, module="exo_cli.engine.runner.child", **instance_options):
        runner = RunnerProcess(*options, cache=folder / "cache", env=BACKEND_ENVS.get(engine, dict)(), module=module)
        name = "mlx" if engine == "mlx" else "llamacpp"
        if name == "mlx" and instance_options:  # A quantized cache needs the card's layout.
            instance_options["model_card"] = converted_card(card, headers)
        runner.make_ready(name, model=model, **fields | instance_options)
        runner.send(LimitCache(spare_bytes=(SPARE_BYTES,)))
        return runner

    return start_runner


@pytest.fixture(scope="module")
def runner(start):
    with start() as started:
        yield started


def run_together(runner, requests, **fields):
    """Return each request's task ID and usage."""
    fields = {"sampling": Sampling(temperature=0, max_tokens=3), "logit_bias": ((ord("z"), 100),)} | fields
    task_ids = [f"t-{len(runner.reports)}-{index}" for index in range(len(requests))]
    runner.send(
        *(Generate(task_id=t, params=r.model_copy(update=fields)) for t, r in zip(task_ids, requests, strict=True))
    )
    results = [runner.wait_for_done(task_id) for task_id in task_ids]
    assert [done.error for done in results] == [None] * len(results)
    return [(done.task_id, done.usage) for done in results]


def count_prefilled(runner, *requests):
    return sum(usage.prompt_tokens - usage.cached_tokens for _, usage in run_together(runner, requests))


def tokenize(runner, request):
    [(task_id, _)] = run_together(runner, [request], tokenizer_query=TokenizerQuery(form="tokens"), count_only=True)
    return json.loads(runner.generated_text(task_id))["tokens"]


def score(runner, request, **fields):
    """Return the logprobs of a fixed response, which depend on the whole state."""
    [(task_id, _)] = run_together(runner, [request], top_logprobs=3, **fields)
    parts = [part for step in runner.reports if isinstance(step, Step) for part in step.texts]
    return [top.logprob for part in parts if part.task_id == task_id for entry in part.logprobs for top in entry.top]


def test_agents_prefill_only_what_no_earlier_request_shared(runner):
    groups = invent_agent_traffic()
    prefilled = [count_prefilled(runner, *group) for group in groups]
    unshared = count_unshared_tokens([tokenize(runner, request) for group in groups for request in group])
    assert sum(prefilled) <= MAX_PREFILL_RATIO * sum(unshared), (prefilled, unshared)


@pytest.mark.parametrize("n_characters", [20, 40, 70])
def test_step_after_a_short_message_keeps_the_conversation(runner, n_characters):
    system = invent_text(f"short {n_characters}", 300)
    first, step = invent_conversation("S", system, (1,), step_characters=n_characters)
    count_prefilled(runner, first)
    [n_cached] = count_cached(runner, step)
    assert n_cached > len(system) + n_characters


def test_continuing_a_conversation_writes_no_slot_file(runner):
    servers = psutil.Process(runner.pid).children(recursive=True)
    if not (servers := filter_by_argument(servers, "--slot-save-path")) or sys.platform != "linux":
        pytest.skip("not run: needs llama.cpp on Linux")
    first, *later = invent_conversation("X", invent_text("copies", 900), (3, 1), step_characters=100)

    def count_written_bytes(requests):
        before = servers[0].io_counters().write_chars
        for request in requests:
            count_prefilled(runner, request)
        return servers[0].io_counters().write_chars - before

    system_prompt_bytes = count_written_bytes([first])
    assert system_prompt_bytes > 100_000
    assert count_written_bytes([*later, rewind(later[-1])]) < 10_000  # Its log.


def test_rewind_keeps_all_before_the_latest_user_message(runner):
    requests = invent_conversation("W", invent_text("rewind", 200), (2, 3), step_characters=100)
    for request in requests:
        count_prefilled(runner, request)
    assert count_prefilled(runner, rewind(requests[-1])) < 30


@pytest.mark.parametrize("n_steps", [0, 3])
def test_message_in_place_of_an_interrupted_reply_keeps_the_turn(runner, n_steps):
    requests = invent_conversation("E", invent_text(f"escape {n_steps}", 200), (n_steps,))
    for request in requests:
        count_prefilled(runner, request)
    messages = (*request.messages, ChatMessage(role="user", content="No."))
    interruption = request.model_copy(update={"messages": messages})
    assert count_prefilled(runner, interruption) < 50
    assert score(runner, interruption) == pytest.approx(score(runner, interruption, benchmark=True), abs=0.02)


def test_single_call_that_exo_ended_is_not_prefilled_again(runner):
    """The model is made to resume a call without the template's spaces, and would never end its turn."""
    [request] = invent_conversation("O", invent_text("single", 100), (0,))
    request = request.model_copy(update={"tools": (Tool(name="edit"),), "several_calls": False})
    output = f'<tool_call>{{"name":"edit","arguments":{{"text":"{invent_text("call", 300)}"}}}}</tool_call>'
    tokens = tuple(GeneratedToken(ord(character), text=character) for character in output[:-1])
    checkpoint = PartialResponse(request_id="r", seed=0, prompt_tokens=len(tokenize(runner, request)), tokens=tokens)
    forced = {"checkpoint": checkpoint, "logit_bias": ((ord(">"), 100),)}
    runner.send(Generate(task_id="t-single", params=request.model_copy(update=forced)))
    done = runner.wait_for_done("t-single")
    parts = [part for step in runner.reports if isinstance(step, Step) for part in step.texts]
    [call] = [part.call for part in parts if part.task_id == "t-single" and part.call]

    reply = ChatMessage(role="assistant", content="", calls=(call,))
    messages = (*request.messages, reply, ChatMessage(role="tool", content="ok", call_id=call.id))
    next_step = {"messages": messages, "generated_replies": {digest_message(reply): done.generated_text}}
    assert count_prefilled(runner, request.model_copy(update=next_step)) < 90


def test_spare_memory_keeps_the_checkpoints_of_earlier_turns(runner):
    requests = invent_conversation("V", invent_text("earlier", 200), (0, 1, 1, 1), step_characters=100)
    for request in requests:
        count_prefilled(runner, request)
    assert count_prefilled(runner, rewind(requests[1])) < 30


def test_questions_share_a_document_before_them(runner):
    document = invent_text("document", 600)
    [request] = invent_conversation("D", invent_text("questions", 200), (0,))
    counts = []
    for name in "XYZ":
        question = ChatMessage(role="user", content=f"{document} {name} {invent_text(name, 20)}")
        counts.append(count_prefilled(runner, request.model_copy(update={"messages": (request.messages[0], question)})))
    assert counts[-1] < 50


def finish_turn(runner, name, account=""):
    """Run a short turn, and one with three tool steps. Return its last request, and the user's next."""
    requests = invent_conversation(name, invent_text(name, 200), (0, 3))
    *steps, last = (send_as(account, request) for request in requests)
    for step in steps:
        count_prefilled(runner, step)
    [(task_id, _)] = run_together(runner, [last], **FINAL_ANSWER)
    return last, add_reply(last, runner.generated_text(task_id))


def wait_for_idle_prefill(runner):
    """Return the reports of memory from before and after."""
    before = runner.until(lambda report: isinstance(report, Memory))
    return before, runner.until(lambda report: isinstance(report, Memory) and not report.idle_prefills)


@pytest.mark.parametrize("account", ["", "reader"])
def test_rewritten_history_is_prefilled_while_idle(runner, account):
    last, follow_up = finish_turn(runner, f"idle {account}", account)
    before, after = wait_for_idle_prefill(runner)
    assert runner.reports[-2:] == [before, after], "it is no task, and changes no status"
    assert (after.prompt_tokens, after.cached_tokens) == (before.prompt_tokens, before.cached_tokens)
    assert 650 < after.idle_prefilled_tokens - before.idle_prefilled_tokens - 3 * CALL_TOKENS < 900
    assert count_prefilled(runner, rewind(last)) < 30
    assert count_prefilled(runner, follow_up) < 30
    assert count_prefilled(runner, rewind(follow_up)) < 30
    assert score(runner, follow_up) == pytest.approx(score(runner, follow_up, benchmark=True), abs=0.02)
    assert count_cached(runner, send_as("stranger" + account, follow_up)) == [0]


def test_interrupted_idle_prefill_continues_where_it_stopped(start):
    with start(module="tests.support.interrupted_runner") as runner:
        _, follow_up = finish_turn(runner, "interrupted")
        runner.reports.clear()
        wait_for_idle_prefill(runner)
        counts = sorted({report.idle_prefilled_tokens for report in runner.reports if isinstance(report, Memory)})
        assert len(counts) > 2
        assert 600 < counts[-1] - 3 * CALL_TOKENS < 900
        assert count_prefilled(runner, follow_up) < 30 + MIN_IDLE_PREFILL_TOKENS
        assert score(runner, follow_up) == pytest.approx(score(runner, follow_up, benchmark=True), abs=0.02)


def test_idle_prefill_waits_while_paused_and_outlasts_other_requests(runner):
    runner.send(PauseIdlePrefill(is_paused=True))
    _, follow_up = finish_turn(runner, "paused")
    count_prefilled(runner, *invent_conversation("title", invent_text("title", 100), (0,)))
    runner.send(PauseIdlePrefill(is_paused=False))
    before, _ = wait_for_idle_prefill(runner)
    assert before.idle_prefills == 1
    assert count_prefilled(runner, follow_up) < 30


def test_idle_prefill_evicts_no_other_conversation(start):
    """Without spare memory, the others fill the cache. They keep as much as when the idle prefill never starts."""
    others = {name: invent_conversation(name, invent_text(name, 500), (1,), step_characters=60) for name in "ABCDEFGH"}

    def count_kept(*, prefills):
        with start() as runner:
            runner.send(LimitCache(spare_bytes=(0,)), PauseIdlePrefill(is_paused=True))
            finish_turn(runner, "crowded")
            for name, (first, _) in others.items():
                count_prefilled(runner, send_as(name, first))
            if prefills:
                runner.send(PauseIdlePrefill(is_paused=False))
                wait_for_idle_prefill(runner)
            return [count_cached(runner, send_as(name, second)) for name, (_, second) in reversed(others.items())]

    expected = count_kept(prefills=False)
    assert expected[0] > [500]
    assert count_kept(prefills=True) == expected


def test_choices_share_their_prompt(runner):
    [request] = invent_conversation("N", invent_text("choices", 1200), (0,))
    assert count_prefilled(runner, *[request] * 3) <= MAX_PREFILL_RATIO * len(tokenize(runner, request))


def send_as(account, request):
    return request.model_copy(update={"cache_salt": account})


def count_cached(runner, *requests):
    return [usage.cached_tokens for _, usage in run_together(runner, requests)]


def test_accounts_reuse_only_their_own_prefixes(runner):
    first, second = invent_conversation("P", invent_text("accounts", 400), (1,), step_characters=40)
    count_cached(runner, first)
    assert [count_cached(runner, send_as(account, first)) for account in ("guest", "other guest")] == [[0], [0]]
    assert min(count_cached(runner, send_as(account, second)) for account in ("", "guest", "other guest")) > [400]
    assert score(runner, send_as("guest", second)) == pytest.approx(score(runner, second, benchmark=True), abs=0.02)


def test_accounts_in_flight_share_nothing(runner):
    """They outnumber llama.cpp's slots, so some get a slot that still holds the same prompt."""
    [request] = invent_conversation("F", invent_text("in flight", 400), (0,), step_characters=40)
    assert count_cached(runner, *(send_as(account, request) for account in "abcdefghij")) == [0] * 10


def test_account_shares_nothing_with_a_running_stream(runner):
    """llama.cpp's own sharing would copy the prompt from a slot that is generating."""
    [request] = invent_conversation("R", invent_text("running", 600), (0,), step_characters=40)
    endless = {"sampling": Sampling(temperature=0, max_tokens=1000), "logit_bias": ((ord("z"), 100),)}
    runner.send(Generate(task_id="t-running", params=request.model_copy(update=endless)))
    runner.until(lambda _: runner.generated_text("t-running"))
    assert count_cached(runner, send_as("guest", request)) == [0]
    assert runner.wait_for_done("t-running").error is None


def test_saved_prefix_serves_only_its_account(start, tmp_path):
    [request] = invent_conversation("G", invent_text("saved", 600), (0,), step_characters=40)
    options = "--prefixes", str(tmp_path), str(1 << 30)
    with start(*options) as runner:
        count_cached(runner, send_as("guest", request))
        wait_until(lambda: any(int(file.name.split("-")[1]) > 600 for file in tmp_path.glob("*/[!.]*")), "a file")
        wait_until(lambda: not list(tmp_path.glob("*/.*")), "the last file")
    with start(*options) as runner:
        assert [count_cached(runner, send_as(account, request)) for account in ("", "other guest")] == [[0], [0]]
        assert count_cached(runner, send_as("guest", request)) > [600]


def test_chat_is_saved_only_while_its_history_exists(start, tmp_path):
    prefixes = tmp_path / "prefixes"
    tag = ensure_history_tag(prefixes)
    saved, deleted, unsaved = (
        [each.model_copy(update={"history_tag": history_tag}) for each in invent_conversation(name, name * 600, (1,))]
        for name, history_tag in (("S", tag), ("D", tag), ("U", UNSAVED_TAG))
    )
    [agent] = invent_conversation("A", invent_text("agent", 100), (0,), step_characters=40)
    options = "--prefixes", str(prefixes), str(1 << 30)

    def wait_for_files(n_tokens):
        """Files are written in order, so no earlier request's are still queued after this."""
        wait_until(lambda: any(int(file.name.split("-")[1]) > n_tokens for file in prefixes.glob("*/[!.]*")), "a file")
        wait_until(lambda: not list(prefixes.glob("*/.*")), "the last file")

    with start(*options) as runner:
        count_cached(runner, saved[0])
        wait_for_files(600)
    with start(*options) as runner:
        assert count_cached(runner, saved[0]) > [600]
        count_cached(runner, deleted[0])
        delete_saved_prefixes(prefixes)
        assert [count_cached(runner, request) > [600] for request in unsaved] == [False, True]
        assert count_cached(runner, deleted[1]) > [600], "it is still in memory"
        count_cached(runner, agent)
        wait_for_files(100)
    assert max(int(file.name.split("-")[1]) for file in prefixes.glob("*/[!.]*")) < 600


def test_reused_state_is_the_conversations_own(runner):
    system = invent_text("state", 200)
    conversations = [invent_conversation(name, system, (1, 0), step_characters=80) for name in "AB"]
    requests = [request for pair in zip(*conversations, strict=True) for request in pair]
    warm = [score(runner, request) for request in requests]
    cold = [score(runner, request, benchmark=True) for request in requests]
    assert warm == [pytest.approx(each, abs=0.02) for each in cold]
    assert cold[-1] != pytest.approx(cold[-2], abs=0.02)


def test_idle_conversations_borrow_spare_memory_and_give_it_back(runner):
    names = [f"C{index}" for index in range(8)]  # With its checkpoints, a sliding window's reservation holds five.
    conversations = [invent_conversation(name, invent_text(name, 1200), (1,), step_characters=60) for name in names]
    for requests in conversations:
        count_prefilled(runner, requests[0])
    assert max(count_prefilled(runner, requests[1]) for requests in conversations) < 175 + CALL_TOKENS
    borrowed = set_spare_bytes(runner, SPARE_BYTES + 1)
    assert set_spare_bytes(runner, 0) < borrowed
    assert count_prefilled(runner, conversations[0][1]) > 600
    set_spare_bytes(runner, SPARE_BYTES)


def set_spare_bytes(runner, spare_bytes):
    """Return the size of the caches under a new limit."""
    runner.send(LimitCache(spare_bytes=(spare_bytes,)))
    run_together(runner, invent_conversation("H", "", (0,), step_characters=1))
    return [report for report in runner.reports if isinstance(report, Memory)][-1].cache_bytes


def test_saved_prefix_survives_a_kill_and_a_damaged_file_costs_only_a_prefill(start, tmp_path):
    first, second = invent_conversation("K", invent_text("disk", 1200), (1,), step_characters=40)
    options = "--prefixes", str(tmp_path), str(1 << 30)

    def list_files():
        return [file for file in tmp_path.glob("*/*") if not file.name.startswith(".")]

    with start(*options) as runner:
        n_tokens = count_prefilled(runner, first)
        expected = score(runner, second)
        wait_until(lambda: any(int(file.name.split("-")[1]) > 0.95 * n_tokens for file in list_files()), "a file")
        wait_until(lambda: not list(tmp_path.glob("*/.*")), "the last file")
        runner.signal(signal.SIGKILL)
    assert {file.stat().st_mode & 0o077 for file in tmp_path.rglob("*")} == {0}
    with start(*options) as runner:
        assert count_prefilled(runner, first) <= 0.05 * n_tokens
        assert score(runner, second) == pytest.approx(expected, abs=0.02)
    for file in list_files():
        if len(data := file.read_bytes()) > 16 * n_tokens:
            file.write_bytes(data[:-100] + bytes(100))
    with start(*options) as runner:
        assert count_prefilled(runner, first) == n_tokens
        assert score(runner, second) == pytest.approx(expected, abs=0.02)


@pytest.mark.long
def test_saved_prefix_is_not_restored_under_other_rope_factors(tmp_path):
    model = write_model(tmp_path / "m.gguf", context=4096, long_rope_after=CONTEXT)
    card = with_gguf_layout(*read_gguf(model, "tiny"))
    [request] = invent_conversation("R", invent_text("rope", 600), (0,), step_characters=40)
    options = "--prefixes", str(tmp_path / "saved"), str(1 << 30)
    for context in (1024, 4096):
        with RunnerProcess(*options, cache=tmp_path / "cache", env=BACKEND_ENVS["llamacpp"]()) as runner:
            runner.make_ready("llamacpp", model=model, layers=card.n_layers, context=context, model_card=card)
            runner.send(LimitCache(spare_bytes=(SPARE_BYTES,)))
            n_tokens = len(tokenize(runner, request))
            assert count_prefilled(runner, request) == n_tokens
            wait_until(lambda: list(tmp_path.glob("saved/*/[!.]*")), "a file")


def test_unrelated_conversations_in_parallel_keep_their_prefixes(runner):
    conversations = [invent_conversation(name, invent_text(name, 900), (2,), step_characters=60) for name in "IJLM"]
    first, *steps = (count_prefilled(runner, *group) for group in zip(*conversations, strict=True))
    assert max(steps) < first / 4


@pytest.mark.parametrize("sampling", [{"max_tokens": 1}, {"max_tokens": 9, "presence_penalty": 1}])
def test_a_schema_can_take_back_the_first_token(runner, sampling):
    requests = invent_conversation(f"S{len(sampling)}", "", (0,))
    [(task_id, _)] = run_together(runner, requests, json_schema='{"const": "cd"}', sampling=Sampling(**sampling))
    assert runner.generated_text(task_id) == '"cd"'[: sampling["max_tokens"]]


def test_a_schema_can_take_back_the_last_token_of_a_server_request(runner):
    """With a presence penalty, llama.cpp generates the third and fourth tokens in one request."""
    requests = invent_conversation("T", "", (0,))
    sampling = Sampling(max_tokens=9, presence_penalty=1)
    [(task_id, _)] = run_together(runner, requests, json_schema='{"const": "czd"}', sampling=sampling)
    assert runner.generated_text(task_id) == '"czd"'
