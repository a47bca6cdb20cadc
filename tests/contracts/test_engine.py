"""Contract tests for inference engines, each run inside a real runner process."""

import json
from bisect import bisect_left

import psutil
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, TokenizerQuery
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.rpc.handlers.context_fit import fit_conversation
from exo_cli.engine.runner.protocol import Cancel, Done, Generate, Step, Stop
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.engine.inference.smollm import gguf_file
from tests.engine.inference.tiny_models import GGUF_VOCAB, TOOL_RESPONSE_TOKENS, write_gguf_model
from tests.engine.runner.child_harness import RunnerProcess, count_tokens, make_chat_params
from tests.support.resumption import assert_resumes_anywhere, deliver, run_attempt, summarize
from tests.support.tiers import sample

LAYERS, CONTEXT = 2, 512
SCRIPT = 'slots 8\nrate 2000\nrepeat forever token "w{n} "'
REAL_ENGINES = (*BACKEND_ENVS, "mlx")


@pytest.fixture(scope="module")
def start_runner(tmp_path_factory):
    """Return a function that starts a runner with the given engine and waits until it is ready."""
    directory = tmp_path_factory.mktemp("engines")
    (directory / "script").write_text(SCRIPT)
    model = write_gguf_model(directory / "m.gguf", layers=LAYERS, context=CONTEXT)

    def spawn(engine, model=model, **instance):
        child = RunnerProcess(cache=directory / "cache", env=BACKEND_ENVS.get(engine, dict)())
        name = {"scripted": f"scripted:{directory / 'script'}"}.get(engine, engine)
        child.make_ready(name, model=model, layers=LAYERS, context=CONTEXT, **instance)
        return child

    return spawn


@pytest.fixture(scope="module")
def shared_runners():
    """Runner processes reused across this module, keyed by engine."""
    children = {}
    yield children
    for child in children.values():
        child.close()


def parametrize_engines(*engines):
    """The quick tier has other tests of MLX, whose cases take longest, and does not install llama-server."""
    marks = dict.fromkeys(("mlx", "llamacpp"), pytest.mark.long)
    params = [pytest.param(engine, marks=marks.get(engine, ())) for engine in engines]
    return pytest.mark.parametrize("child", params, indirect=True)


@pytest.fixture
def child(request, start_runner, shared_runners):
    """The shared runner for one engine. It must survive each test."""
    if request.param not in shared_runners:
        shared_runners[request.param] = start_runner(request.param)
    shared_runners[request.param].reports.clear()
    yield shared_runners[request.param]
    assert shared_runners[request.param].alive()


every_engine = parametrize_engines("scripted", *REAL_ENGINES)
every_real_engine = parametrize_engines(*REAL_ENGINES)


@every_engine
def test_generation_streams_tokens_and_reports_usage(child):
    """The output is long enough that every engine needs several step reports."""
    params = make_chat_params("one two three", temperature=0, max_tokens=300)
    child.send(Generate(task_id="t", params=params.model_copy(update={"logit_bias": ((5, 100.0),)})))
    done = child.wait_for_done("t")
    steps = [report for report in child.reports if isinstance(report, Step)]
    assert done.reason == "length"
    assert done.usage.tokens == sum(map(count_tokens, steps)) == 300
    assert done.usage.prompt_tokens >= 3
    assert 0 < done.usage.first_token_seconds <= done.usage.seconds
    assert len(steps) > 1, "output must be streamed"
    assert len(child.generated_text("t")) >= 300


@every_engine
def test_same_seed_reproduces_output(child):
    for name, seed in (("a", 7), ("b", 7), ("c", None)):
        child.submit(name, temperature=1.5, seed=seed, max_tokens=30)
        random_seed = child.wait_for_done(name).seed
    assert child.generated_text("a") == child.generated_text("b") != ""
    if random_seed is not None:
        child.submit("again", temperature=1.5, seed=random_seed, max_tokens=30)
        child.wait_for_done("again")
        assert child.generated_text("again") == child.generated_text("c") != child.generated_text("a")


@every_engine
def test_output_is_truncated_before_stop_string(child):
    child.submit("whole", temperature=1.5, seed=11, max_tokens=30)
    child.wait_for_done("whole")
    text = child.generated_text("whole")
    params = make_chat_params(temperature=1.5, seed=11, max_tokens=30, stop=(text[8:11], "never"))
    child.send(Generate(task_id="cut", params=params))
    done = child.wait_for_done("cut")
    assert (done.reason, done.stopped_by) == ("stop", text[8:11])
    assert child.generated_text("cut") == text[: text.index(text[8:11])]
    assert 0 < done.usage.tokens < 30


@every_engine
def test_requests_run_concurrently(child):
    """Requests are sent in one write; otherwise the first could finish before the second arrives."""
    lengths = {"first": 300, "second": 2, "third": 2}
    child.send(
        *(
            Generate(task_id=name, params=make_chat_params(temperature=0, max_tokens=max_tokens))
            for name, max_tokens in lengths.items()
        )
    )
    completions = [child.until(lambda report: isinstance(report, Done)) for _ in lengths]
    assert {done.task_id: done.usage.tokens for done in completions} == lengths
    assert completions[-1].task_id == "first"


@parametrize_engines("mlx")
def test_request_without_a_limit_does_not_hold_back_others(child):
    """On llama.cpp the requests would race, so its admission has a unit test."""
    unlimited = make_chat_params(temperature=0).model_copy(update={"logit_bias": ((5, 100.0),)})
    short = [Generate(task_id=name, params=make_chat_params(temperature=0, max_tokens=2)) for name in "abc"]
    child.send(Generate(task_id="unlimited", params=unlimited), *short)
    *_, last = (child.until(lambda report: isinstance(report, Done)) for _ in range(4))
    assert (last.task_id, last.usage.prompt_tokens + last.usage.tokens) == ("unlimited", CONTEXT)


@every_engine
def test_engine_serves_next_request_after_cancellation(child):
    endless = Generate(task_id="off", params=make_chat_params(temperature=0))
    child.send(endless, Cancel(task_id="off"))
    assert child.wait_for_done("off").reason == "cancelled"
    child.submit("next", temperature=0, max_tokens=3)
    assert child.wait_for_done("next").usage.tokens == 3


@every_engine
def test_runner_opens_no_network_sockets(child):
    child.submit("t", max_tokens=3)
    child.wait_for_done("t")
    runner = psutil.Process(child.pid)
    assert not any(process.net_connections("inet") for process in (runner, *runner.children(recursive=True)))


def run_request(child, task_id, text, **fields):
    params = make_chat_params(text, temperature=0, max_tokens=4)
    child.send(Generate(task_id=task_id, params=params.model_copy(update=fields)))
    return child.wait_for_done(task_id)


@every_real_engine
def test_tokenizer_queries_describe_the_billed_prompt(child):
    def query(form):
        return run_request(child, form, "one two", count_only=True, tokenizer_query=TokenizerQuery(form=form))

    billed, tokens = run_request(child, "t", "one two").usage.prompt_tokens, query("tokens")
    assert query("text").error is None
    text = json.loads(child.generated_text("text"))["text"]
    assert "one two" in text
    assert run_request(child, "raw", text, raw=True).usage.prompt_tokens == billed
    assert (tokens.error, query("pieces").error) == (None, None)
    ids = json.loads(child.generated_text("tokens"))["tokens"]
    assert len(ids) == billed
    assert "".join(json.loads(child.generated_text("pieces"))["pieces"]) == text
    decode = {"raw": True, "count_only": True, "tokenizer_query": TokenizerQuery(form="text")}
    run_request(child, "decoded", "", prompt_token_ids=tuple(ids), **decode)
    assert json.loads(child.generated_text("decoded"))["text"] == text


@every_real_engine
async def test_conversation_without_its_old_turns_fits(child):
    turns = [ChatMessage(role=("user", "assistant")[index % 2], content="one two " * 8) for index in range(45)]

    async def count_tokens(params):
        child.reports.clear()
        return run_request(child, "count", "", messages=params.messages, count_only=True).usage.prompt_tokens

    fitted = await fit_conversation(ChatParams(messages=tuple(turns)), CONTEXT, count_tokens)
    assert run_request(child, "whole", "", messages=tuple(turns)).code == "context_overflow"
    assert CONTEXT // 4 < run_request(child, "t", "", messages=fitted.messages).usage.prompt_tokens <= CONTEXT * 7 // 8


@every_real_engine
def test_prefill_progress_counts_cached_tokens(child):
    for task_id, text in (("first", "p" * 120), ("longer", "p" * 120 + "q" * 330)):
        child.reports.clear()
        usage = run_request(child, task_id, text).usage
    steps = [report for report in child.reports if isinstance(report, Step)]
    progress = [text.progress for step in steps for text in step.texts if text.progress]
    assert {(each.prompt_tokens, each.cached_tokens) for each in progress} == {
        (usage.prompt_tokens, usage.cached_tokens)
    }
    counts = [100, usage.cached_tokens, *(each.prefilled_tokens for each in progress), usage.prompt_tokens]
    assert counts == sorted(counts)


@every_engine
def test_prompt_token_count_is_the_same_when_counted_reported_and_billed(child):
    counted = run_request(child, "count", "one two", count_only=True)
    assert (counted.reason, counted.usage.tokens, child.generated_text("count")) == ("stop", 0, "")
    done = run_request(child, "t", "one two", report_prompt=True)
    texts = [text for report in child.reports if isinstance(report, Step) for text in report.texts]
    first, *rest = (text for text in texts if text.text or text.prompt_usage)
    assert first.prompt_usage.prompt_tokens == counted.usage.prompt_tokens == done.usage.prompt_tokens
    assert not any(text.prompt_usage for text in rest)
    assert run_request(child, "long", "x " * 2 * CONTEXT, count_only=True).usage.prompt_tokens > CONTEXT


@every_real_engine
def test_control_token_text_is_a_token_only_in_a_raw_prompt(child):
    """The model's ordinary tokens are single characters."""
    text = "x<end> y<think>"
    counts = [
        run_request(child, f"t{index}", content, **fields).usage.prompt_tokens
        for index, (content, fields) in enumerate(
            [("-" * len(text), {}), (text, {}), (text, {"count_only": True}), (text, {"raw": True})]
        )
    ]
    assert counts == [counts[0], counts[0], counts[0], 5]


@every_real_engine
def test_raw_prompt_accepts_text_or_token_ids(child):
    assert run_request(child, "text", "xyz", raw=True).usage.prompt_tokens == 3
    assert run_request(child, "ids", "", raw=True, prompt_token_ids=(5, 6)).usage.prompt_tokens == 2
    assert run_request(child, "range", "", raw=True, prompt_token_ids=(10**6,)).code == "bad_request"
    assert run_request(child, "empty", "", raw=True).code == "bad_request"


@pytest.mark.long
@pytest.mark.parametrize("engine", REAL_ENGINES)
def test_broken_template_fails_only_chat_requests(start_runner, tmp_path, engine):
    model = write_gguf_model(tmp_path / "broken.gguf", layers=LAYERS, context=CONTEXT)
    model.write_bytes(model.read_bytes().replace(b"endfor", b"endfox"))
    child = start_runner(engine, model)
    try:
        assert run_request(child, "chat", "hi").code == "bad_template"
        assert run_request(child, "raw", "hi", raw=True).error is None
    finally:
        child.close()


@every_real_engine
def test_context_overflow_reports_lengths_and_fails_only_that_request(child):
    child.submit("concurrent", temperature=0, max_tokens=30)
    child.submit("over", "x" * 2 * CONTEXT, max_tokens=3)
    done = child.wait_for_done("over")
    assert (done.reason, done.code) == ("error", "context_overflow")
    tokens = len("[user]") + 2 * CONTEXT + len("[assistant]")
    assert done.error == f"the prompt has {tokens} tokens; the context length is {CONTEXT}, including the output"
    if not any(isinstance(report, Done) and report.task_id == "concurrent" for report in child.reports):
        child.wait_for_done("concurrent")
    assert len(child.generated_text("concurrent")) >= 30


@every_real_engine
def test_generation_stops_at_context_length(child):
    prompt = "x" * (CONTEXT - len("[user]") - len("[assistant]") - 1)
    child.submit("full", prompt, temperature=0)
    done = child.wait_for_done("full")
    assert (done.usage.prompt_tokens, done.usage.tokens) == (CONTEXT - 1, 1)
    assert done.reason == "length"


@every_real_engine
def test_checksums_show_where_prompts_diverge(child):
    for task_id, ending in (("a", "x" * 40), ("b", "y" * 40)):
        child.send(Generate(task_id=task_id, params=make_chat_params("z" * 40 + ending, max_tokens=1)))
    first, second = (child.wait_for_done(task_id).prompt_checksums for task_id in "ab")
    assert 0 < first.measure_shared_prefix(second) < first.measure_shared_prefix(first)


@every_real_engine
def test_repeated_prompt_hits_prefix_cache(child):
    child.submit("a", "a long story of many words", temperature=0, max_tokens=3)
    child.wait_for_done("a")
    child.submit("b", "a long story of many words", temperature=0, max_tokens=3)
    usage = child.wait_for_done("b").usage
    assert 0 < usage.cached_tokens < usage.prompt_tokens
    assert child.generated_text("a") == child.generated_text("b")


@every_real_engine
def test_chat_template_error_is_bad_request(child):
    params = ChatParams(messages=(ChatMessage(role="user", content="forbidden"),))
    child.send(Generate(task_id="t", params=params))
    done = child.wait_for_done("t")
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "forbidden content" in done.error


@every_real_engine
def test_role_order_rejected_by_template_is_normalized(child):
    done, _ = generate(child, (ChatMessage(role="assistant", content="me first"), *HELLO), sampling={"max_tokens": 1})
    assert done.reason in {"stop", "length"}


HELLO = (ChatMessage(role="user", content="hello"),)
LOOK_TOOL = Tool(name="look", parameters={"type": "object", "properties": {"days": {"type": "integer"}}})


def generate(child, messages=HELLO, **params):
    """Run one request and return its Done report and streamed texts."""
    task_id = f"t-{len(child.reports)}"
    params["sampling"] = Sampling(**{"temperature": 0, "max_tokens": 40, **params.get("sampling", {})})
    child.send(Generate(task_id=task_id, params=ChatParams(messages=messages, **params)))
    done = child.wait_for_done(task_id)
    steps = [report for report in child.reports if isinstance(report, Step)]
    return done, [text for step in steps for text in step.texts if text.task_id == task_id]


@every_real_engine
def test_output_is_split_into_reasoning_text_and_tool_calls(child):
    done, texts = generate(child, tools=(LOOK_TOOL,))
    assert done.reason == "stop"
    assert done.usage.tokens == sum(text.tokens for text in texts) == len(TOOL_RESPONSE_TOKENS)
    assert [(text.kind, text.text) for text in texts if text.text] == [("reasoning", "hm"), ("text", "Yes.")]
    [call] = [text.call for text in texts if text.call]
    assert (call.name, call.arguments) == ("look", '{"days": 3}')


@every_real_engine
def test_generated_text_has_the_markup_and_the_last_token(child):
    """With a string as its type, the argument needs no repair."""
    tool = Tool(name="look", parameters={"type": "object", "properties": {"days": {"type": "string"}}})
    done, _ = generate(child, tools=(tool,))
    assert done.generated_text == "".join(["<look>", *TOOL_RESPONSE_TOKENS, "<end>"])


@every_real_engine
@pytest.mark.parametrize(("n_missing", "ending"), [(0, "</tool_call>"), (1, "")])
def test_single_call_ends_at_its_end_marker_or_limit(child, n_missing, ending):
    tool = Tool(name="look", parameters={"type": "object", "properties": {"days": {"type": "string"}}})
    n_tokens = len(TOOL_RESPONSE_TOKENS) - n_missing
    done, texts = generate(child, tools=(tool,), several_calls=False, sampling={"max_tokens": n_tokens})
    assert ([text.call.name for text in texts if text.call], done.reason) == (["look"], "stop")
    assert done.generated_text == "".join(["<look>", *TOOL_RESPONSE_TOKENS[:-1], ending])


@every_real_engine
@pytest.mark.parametrize(("budget", "reasoning"), [(0, ""), (1, "hm")])
def test_reasoning_ends_at_its_budget(child, budget, reasoning):
    bias = ((GGUF_VOCAB.index("</think>"), 100),)  # The model must not spell the marker in characters.
    done, texts = generate(child, tools=(LOOK_TOOL,), reasoning_budget=budget, logit_bias=bias)
    assert "".join(text.text for text in texts) == reasoning + "Yes."
    assert [text.call.name for text in texts if text.call] == ["look"]
    assert (done.reason, done.usage.reasoning_tokens) == ("stop", budget + 1)
    assert done.usage.warning is None


@pytest.mark.long
@every_real_engine
@pytest.mark.parametrize("max_tokens", [60, None])
def test_endless_reasoning_leaves_a_quarter_of_the_room_for_an_answer(child, max_tokens):
    question = ChatMessage(role="user", content="x" * (CONTEXT - 150))
    messages = (question, ChatMessage(role="assistant", content="<think>x"))
    bias = ((GGUF_VOCAB.index("x"), 100),)
    done, texts = generate(child, messages, logit_bias=bias, sampling={"max_tokens": max_tokens})
    room = max_tokens or CONTEXT - done.usage.prompt_tokens
    # This model spells the conclusion in characters, so the budget ends within it.
    reasoning = "...\n\nTime to".rjust(room - room // 4, "x")
    assert "".join(text.text for text in texts if text.kind == "reasoning") == reasoning
    assert "".join(text.text for text in texts if text.kind == "text")
    assert "cut short" in done.usage.warning


ONLY_X = ((GGUF_VOCAB.index("x"), 100),)
LOOP_TOOLS = (Tool(name="go"),)
OPEN_ANSWER = (*HELLO, ChatMessage(role="assistant", content="x"))
OPEN_REASONING = (*HELLO, ChatMessage(role="assistant", content="<think>x"))


@every_real_engine
@pytest.mark.parametrize("temperature", [0, 0.6])
def test_turn_that_would_end_in_its_reasoning_goes_on_to_answer(child, temperature):
    """This model prefers EOS to everything but the tokens that follow `</think>`."""
    bias = ((GGUF_VOCAB.index("<end>"), 100),)
    fields = {"messages": OPEN_REASONING, "tools": (LOOK_TOOL,), "logit_bias": bias}
    done, texts = generate(child, **fields, sampling={"temperature": temperature})
    assert [(text.kind, text.text) for text in texts if text.text] == [("text", "Yes.")]
    assert [text.call.name for text in texts if text.call] == ["look"]
    assert (done.reason, done.usage.warning) == ("stop", None)
    assert done.usage.tokens == sum(text.tokens for text in texts)
    assert_resumes_anywhere(child, ChatParams(**fields, sampling=Sampling(temperature=0)), stride=2)


@every_real_engine
def test_loop_in_reasoning_is_closed(child):
    sampling = {"max_tokens": 350, "loop_tolerance": 200 / 16_384}
    done, texts = generate(child, OPEN_REASONING, logit_bias=ONLY_X, sampling=sampling)
    assert "".join(text.text for text in texts if text.kind == "reasoning") == "x" * 200 + "...\n\nTime to"
    assert "".join(text.text for text in texts if text.kind == "text")
    assert done.usage.loop == "reasoning"
    assert done.usage.warning == "the reasoning was ended because it kept repeating itself"


@every_real_engine
@pytest.mark.parametrize(
    ("tools", "tolerance", "n_tokens", "loop"),
    [(LOOP_TOOLS, 60 / 32_768, 60, "answer"), (LOOP_TOOLS, 0, 80, None), ((), 60 / 32_768, 80, None)],
)
@pytest.mark.sweep(3)
def test_loop_in_an_answer_is_truncated_if_tools_are_offered(child, tools, tolerance, n_tokens, loop):
    sampling = {"max_tokens": 80, "loop_tolerance": tolerance}
    done, texts = generate(child, OPEN_ANSWER, tools=tools, logit_bias=ONLY_X, sampling=sampling)
    assert "".join(text.text for text in texts) == "x" * n_tokens
    assert (done.reason, done.usage.tokens, done.usage.loop) == ("length", n_tokens, loop)
    assert bool(done.usage.warning) == bool(loop)


@pytest.mark.long
@pytest.mark.parametrize("child", REAL_ENGINES, indirect=True)
@pytest.mark.parametrize(
    ("messages", "n_tokens"), [(OPEN_ANSWER, 64), (OPEN_REASONING, 32)], ids=["answer", "reasoning"]
)
def test_resumed_loop_ends_at_the_same_token(child, messages, n_tokens):
    sampling = Sampling(temperature=0, loop_tolerance=64 / 32_768)
    params = ChatParams(messages=messages, tools=LOOP_TOOLS, logit_bias=ONLY_X, sampling=sampling)
    texts, *_ = assert_resumes_anywhere(child, params, stride=17)
    assert next(filter(None, texts)).count("x") == n_tokens


@pytest.mark.long
@pytest.mark.parametrize("child", REAL_ENGINES, indirect=True)
def test_constrained_arguments_are_streamed_and_resume(child):
    tool = Tool(name="go", parameters={"properties": {"n": {"const": "x" * 60}}, "required": ["n"]})
    options = {"sampling": {"max_tokens": 150, "temperature": 0}, "tool_choice": "go", "stream_calls": True}
    _, texts = generate(child, tools=(tool,), **options)
    header, call = (text.call for text in texts if text.call)
    deltas = [text.text for text in texts if text.kind == "arguments"]
    assert (header.id, header.arguments, json.loads(call.arguments)) == (call.id, "", {"n": "x" * 60})
    assert len(deltas) > 20
    assert call.arguments.startswith("".join(deltas))
    assert_resumes_anywhere(child, ChatParams(messages=HELLO, tools=(tool,), **options), stride=35)


@pytest.mark.long
@every_real_engine
def test_withdrawn_tool_is_listed_but_never_called(child):
    """Left alone, the model calls `look`."""
    other = Tool(name="go", parameters={"properties": {"n": {"const": 7}}, "required": ["n"]})
    tools = (LOOK_TOOL, other)

    def run(**params):
        done, texts = generate(child, sampling={"max_tokens": 60, "temperature": 0}, **params)
        assert done.error is None
        calls = [text.call.name for text in texts if text.call]
        return done.usage.prompt_tokens, calls, "".join(text.text for text in texts)

    prompt_tokens, calls, _ = run(tools=tools)
    assert calls == ["look"]
    for params in ({"kept_tools": tools}, {"tools": tools, "tool_choice": "none"}):
        n_tokens, calls, text = run(**params, logit_bias=((GGUF_VOCAB.index("<tool_call>"), 100),))
        assert 0 < n_tokens - prompt_tokens < 64, "the prompt gains only a sentence"
        assert (calls, "<tool_call>" in text) == ([], False)
    n_tokens, calls, _ = run(kept_tools=tools, tools=(other,), only_offered_tools=True)
    assert n_tokens == prompt_tokens
    assert "look" not in calls


@pytest.mark.long
@every_real_engine
def test_tool_calls_are_constrained(child):
    """Left alone, the model calls another tool with other arguments."""
    parameters = {"properties": {"n": {"const": 7}}, "required": ["n"]}
    tool, strict_tool = (Tool(name="go", parameters=parameters, strict=strict) for strict in (None, True))

    def run(sampling=None, **params):
        done, texts = generate(child, sampling={"max_tokens": 150, **(sampling or {})}, **params)
        assert done.error is None
        assert done.usage.tokens == sum(text.tokens for text in texts)
        calls = [(text.call.name, text.call.arguments) for text in texts if text.call]
        return "".join(text.text for text in texts), calls, done.reason

    calls = [("go", '{"n": 7}')]
    assert run(tools=(LOOK_TOOL, tool), tool_choice="go") == ("", calls, "stop")
    assert run(tools=(strict_tool,)) == ("hmYes.", calls, "stop")
    assert run({"presence_penalty": 0.1}, tools=(strict_tool,)) == ("hmYes.", calls, "stop")
    assert run({"max_tokens": 5}, tools=(strict_tool,)) == ("hmYes.<tool_call>", [], "length")
    either = {"tools": (tool,), "several_calls": False, "json_schema": '{"const": "a"}'}
    assert run(**either, logit_bias=((GGUF_VOCAB.index("<tool_call>"), 100),)) == ("", calls, "stop")
    assert run(**either, logit_bias=((GGUF_VOCAB.index('"'), 100),)) == ('"a"', [], "stop")
    done, _ = generate(child, tools=(Tool(name="go", parameters={"not": {}}, strict=True),))
    assert (done.code, "strict tool 'go'" in done.error) == ("bad_request", True)


@every_real_engine
def test_json_schema_constrains_output(child):
    done, texts = generate(child, json_schema='{"enum": ["no", "yes"]}')
    assert (done.reason, "".join(text.text for text in texts) in ('"no"', '"yes"')) == ("stop", True)
    schema = {"type": "object", "properties": {"a": {"type": "null"}}, "required": ["a"], "additionalProperties": False}
    whitespace_bias = ((0, 90.0), (1, 90.0))
    done, texts = generate(
        child, json_schema=json.dumps(schema), logit_bias=whitespace_bias, sampling={"max_tokens": 200}
    )
    assert done.reason == "stop", "the grammar must limit whitespace"
    assert json.loads("".join(text.text for text in texts)) == {"a": None}
    done, _ = generate(child, json_schema='{"not": {}}')
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "invalid or unsupported JSON schema: " in done.error
    assert "Unimplemented" in done.error


@every_real_engine
def test_logprobs_are_computed_before_logit_bias(child):
    _, texts = generate(child, top_logprobs=2, logit_bias=((5, 100.0),), sampling={"max_tokens": 3})
    logprobs = [entry for text in texts for entry in text.logprobs]
    assert [entry.token for entry in logprobs] == [5] * 3
    assert {entry.text for entry in logprobs} == {"$"}
    for entry in logprobs:
        first, second = entry.top
        assert first.logprob >= second.logprob >= entry.logprob


@pytest.mark.long
@every_real_engine
def test_only_repetition_penalty_counts_prompt_tokens(child):
    a, b = 0x61 - 0x21 + 2, 0x62 - 0x21 + 2
    bias = ((a, 80.0), (b, 70.0))
    messages = (ChatMessage(role="user", content="a" * 100),)

    def generate_text(**sampling):
        _, texts = generate(child, messages, logit_bias=bias, sampling=sampling)
        return "".join(text.text for text in texts)

    assert set(generate_text()) == {"a"}
    assert set(generate_text(frequency_penalty=2)) == {"a", "b"}
    assert generate_text(frequency_penalty=2, presence_penalty=2, max_tokens=1) == "a"
    assert generate_text(repetition_penalty=2, max_tokens=1) == "b"


@pytest.mark.long
@every_real_engine
def test_a_sampled_presence_penalty_counts_the_output_and_not_the_prompt(child):
    """After `a`, a bias makes `a` lead `b` by about one, so a penalty of two decides."""
    a, b = GGUF_VOCAB.index("a"), GGUF_VOCAB.index("b")

    def generate_text(prompt, lead, **sampling):
        messages, bias = (ChatMessage(role="user", content=prompt),), ((a, 70.0 + lead), (b, 70.0))
        sampling |= {"temperature": 1, "top_k": 1}
        return "".join(text.text for text in generate(child, messages, raw=True, logit_bias=bias, sampling=sampling)[1])

    prompt = "a" * 100
    lead = bisect_left(range(-20, 20), True, key=lambda lead: generate_text(prompt, lead, max_tokens=1) == "a") - 19.5
    assert generate_text(prompt, lead, max_tokens=2) == "aa"
    assert generate_text(prompt, lead, max_tokens=2, presence_penalty=2) == "ab"


@pytest.mark.long
def test_engines_produce_same_output_for_same_gguf(start_runner, shared_runners):
    settings = [{}, {"repetition_penalty": 1.3}, {"frequency_penalty": 1.5, "repetition_penalty": 1.1}]
    outputs = set()
    for engine in REAL_ENGINES:
        if engine not in shared_runners:
            shared_runners[engine] = start_runner(engine)
        child = shared_runners[engine]
        child.reports.clear()
        outputs.add(
            tuple("".join(text.text for text in generate(child, sampling=sampling)[1]) for sampling in settings)
        )
    assert len(outputs) == 1
    assert len(set(*outputs)) == len(settings)


@every_real_engine
def test_out_of_range_token_id_is_rejected(child):
    done, _ = generate(child, logit_bias=((100_000, 1.0),))
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "token ID 100000 is out of range" in done.error


@pytest.mark.long
@pytest.mark.parametrize("engine", ["scripted", *REAL_ENGINES])
def test_runner_stops_cleanly_without_logging_prompts(start_runner, engine):
    with start_runner(engine) as child:
        child.submit("t", "secret", temperature=0, max_tokens=400)
        child.submit("over", "secret" * CONTEXT)
        rejected = ChatParams(messages=(ChatMessage(role="assistant", content="secret"),))
        child.send(Generate(task_id="refused", params=rejected))
        child.wait_for_tokens(3)
        child.send(Stop())
        child.read_to_eof()
        assert child.wait() == 0
        child.close()
        assert child.statuses()[-2:] == ["RunnerShuttingDown", "RunnerShutdown"]
        assert b"secret" not in child.errors


@pytest.mark.long
@pytest.mark.parametrize("engine", ["scripted", *REAL_ENGINES])
def test_runner_exits_when_node_disconnects(start_runner, engine):
    with start_runner(engine) as child:
        child.submit("t", temperature=0, max_tokens=400)
        child.wait_for_tokens(3)
        child.close_stdin()
        assert child.wait() == 0


# Resuming from a checkpoint

STRICT_TOOL = Tool(name="go", parameters={"properties": {"n": {"const": 7}}, "required": ["n"]}, strict=True)
RESUME_CASES = {
    "greedy": {"sampling": {"repetition_penalty": 1.3}},
    "seed": {"sampling": {"temperature": 1.5, "seed": 7}},
    "drawn seed and penalties": {"sampling": {"temperature": 1.5, "frequency_penalty": 1.5}, "top_logprobs": 1},
    "seed and presence penalty": {"sampling": {"temperature": 1.5, "seed": 7, "presence_penalty": 1.5}},
    "reasoning and call": {"tools": (LOOK_TOOL,), "sampling": {"max_tokens": 40}, "top_logprobs": 0},
    "strict call": {"tools": (STRICT_TOOL,), "sampling": {"max_tokens": 150}},
    "schema": {"json_schema": '{"enum": ["no", "yes"]}'},
}


@every_real_engine
@pytest.mark.parametrize("case", sample(RESUME_CASES, *RESUME_CASES.keys() - {"strict call"}))
@pytest.mark.sweep(7)
def test_response_resumes_from_any_point(child, case, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.dataplane.response.random_seed", lambda: 5)
    sampling = {"temperature": 0, "max_tokens": 8, **RESUME_CASES[case].get("sampling", {})}
    params = ChatParams(messages=HELLO, **RESUME_CASES[case] | {"sampling": sampling})
    assert_resumes_anywhere(child, params, stride=5 if case == "strict call" else 1)


@pytest.mark.long
@pytest.mark.model
def test_llamacpp_response_resumes_inside_an_accepted_draft(start_runner):
    prompt = " The quick brown fox jumps over the lazy dog near the old river bank." * 3 + " The quick"
    params = make_chat_params(prompt, temperature=0, max_tokens=10).model_copy(update={"raw": True})
    with start_runner("llamacpp", gguf_file(), draft="lookup") as child:
        chunks, done = run_attempt(child, ResponseTracker(params, 0))
        assert done.usage.accepted_draft_tokens > 0
        assert [token.n_tokens for chunk in chunks for token in getattr(chunk, "generated", ())] == [
            1
        ] * done.usage.tokens
        assert_resumes_anywhere(child, params, stride=3)


@every_engine
def test_response_resumes_inside_a_stop_string(child):
    sampling = Sampling(temperature=1.5, seed=11, max_tokens=9)
    text = "".join(part.text for part in generate(child, sampling=sampling.model_dump())[1])
    params = ChatParams(messages=HELLO, sampling=sampling, stop=(text[4:8], text[:2] + "never"), top_logprobs=0)
    assert assert_resumes_anywhere(child, params)[0] == ["", text[:4]]


@pytest.mark.long
@every_real_engine
def test_constrained_response_resumes_if_sampling_differs(child):
    """Another machine may round differently, which a changed bias imitates."""

    def make_params(favorite):
        bias = ((GGUF_VOCAB.index(favorite), 90.0),)
        sampling = Sampling(temperature=0, max_tokens=6)
        return ChatParams(messages=HELLO, sampling=sampling, json_schema='{"type": "string"}', logit_bias=bias)

    tracker = ResponseTracker(make_params("a"), 0)
    chunks, _ = run_attempt(child, tracker)
    cut = next(index for index, chunk in enumerate(chunks) if getattr(chunk, "text", "") == "a")
    delivered = deliver(tracker, chunks[: cut + 1])
    tracker.request = make_params("b")
    rest, done = run_attempt(child, tracker)
    assert summarize(delivered + deliver(tracker, rest), done)[0] == ["", '"abbbb']
