"""What every engine does, whatever is behind it: the same requests to a real runner child with each of them."""

import json

import psutil
import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.runner.protocol import Cancel, Done, Generate, Step, Stop
from tests.engine.inference.llamacpp_env import with_llamacpp
from tests.engine.inference.tiny_models import TOLD, write_gguf_model
from tests.engine.runner.child_harness import Child, a_chat, tokens_of

LAYERS, CONTEXT = 2, 512
SCRIPT = 'seats 8\nrate 2000\nrepeat forever token "w{n} "'
MODELS = ("llamacpp", "mlx")


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    """A function that starts a runner with an engine, ready for requests."""
    folder = tmp_path_factory.mktemp("engines")
    (folder / "script").write_text(SCRIPT)
    model = write_gguf_model(folder / "m.gguf", layers=LAYERS, context=CONTEXT)

    def started(engine):
        child = Child(cache=folder / "cache", env=with_llamacpp() if engine == "llamacpp" else {})
        name = f"scripted:{folder / 'script'}" if engine == "scripted" else engine
        child.make_ready(name, model=model, layers=LAYERS, context=CONTEXT)
        return child

    return started


@pytest.fixture(scope="module")
def held():
    """The runners of this module, by engine."""
    children = {}
    yield children
    for child in children.values():
        child.close()


def for_each(*engines):
    return pytest.mark.parametrize("child", engines, indirect=True)


@pytest.fixture
def child(request, start, held):
    """The runner of one engine: whatever a test does to it, it must be as good as new for the next."""
    if request.param not in held:
        held[request.param] = start(request.param)
    held[request.param].reports.clear()
    yield held[request.param]
    assert held[request.param].alive()


every_engine = for_each("scripted", *MODELS)
every_model = for_each(*MODELS)


@every_engine
def test_a_request_is_answered_and_counted(child):
    """So many tokens that no engine is done with them before its runner has looked at what it made."""
    params = a_chat("one two three", temperature=0, max_tokens=300)
    child.send(Generate(task_id="t", params=params.model_copy(update={"logit_bias": ((5, 100.0),)})))
    done = child.until_done("t")
    steps = [report for report in child.reports if isinstance(report, Step)]
    assert done.reason == "length"
    assert done.usage.tokens == sum(map(tokens_of, steps)) == 300
    assert done.usage.prompt_tokens >= 3
    assert 0 < done.usage.first_token_seconds <= done.usage.seconds
    assert len(steps) > 1, "it comes as it is written"
    assert len(child.text_of("t")) >= 300


@every_engine
def test_a_seed_is_a_text(child):
    for name, seed in (("a", 7), ("b", 7), ("c", None)):
        child.ask(name, temperature=1.5, seed=seed, max_tokens=30)
        drawn = child.until_done(name).seed
    assert child.text_of("a") == child.text_of("b") != ""
    if drawn is not None:
        child.ask("again", temperature=1.5, seed=drawn, max_tokens=30)
        child.until_done("again")
        assert child.text_of("again") == child.text_of("c") != child.text_of("a")


@every_engine
def test_a_stop_string_ends_the_text_before_it(child):
    child.ask("whole", temperature=1.5, seed=11, max_tokens=30)
    child.until_done("whole")
    text = child.text_of("whole")
    params = a_chat(temperature=1.5, seed=11, max_tokens=30, stop=(text[8:11], "never"))
    child.send(Generate(task_id="cut", params=params))
    done = child.until_done("cut")
    assert (done.reason, done.stopped_by) == ("stop", text[8:11])
    assert child.text_of("cut") == text[: text.index(text[8:11])]
    assert 0 < done.usage.tokens < 30


@every_engine
def test_several_are_at_work_at_once(child):
    """All come with one write: an engine may be done with an answer before a test has asked for the next."""
    lengths = {"first": 60, "second": 2, "third": 2}
    child.send(
        *(Generate(task_id=name, params=a_chat(temperature=0, max_tokens=most)) for name, most in lengths.items())
    )
    ends = [child.until(lambda report: isinstance(report, Done)) for _ in lengths]
    assert {end.task_id: end.usage.tokens for end in ends} == lengths
    assert ends[-1].task_id == "first"


@every_engine
def test_one_that_is_called_off_ends_and_the_next_is_answered(child):
    endless = Generate(task_id="off", params=a_chat(temperature=0))
    child.send(endless, Cancel(task_id="off"))
    assert child.until_done("off").reason == "cancelled"
    child.ask("next", temperature=0, max_tokens=3)
    assert child.until_done("next").usage.tokens == 3


@every_engine
def test_nobody_can_reach_it(child):
    child.ask("t", max_tokens=3)
    child.until_done("t")
    assert psutil.Process(child.pid).net_connections("inet") == []


@every_model
def test_a_prompt_that_is_too_long_is_refused_alone_with_both_numbers(child):
    child.ask("beside", temperature=0, max_tokens=30)
    child.ask("over", "x" * 2 * CONTEXT, max_tokens=3)
    done = child.until_done("over")
    assert (done.reason, done.code) == ("error", "context_overflow")
    tokens = len("[user]") + 2 * CONTEXT + len("[assistant]")
    assert done.error == f"the prompt has {tokens} tokens; the context holds {CONTEXT}, one of them for the answer"
    if not any(isinstance(each, Done) and each.task_id == "beside" for each in child.reports):
        child.until_done("beside")
    assert len(child.text_of("beside")) >= 30


@every_model
def test_an_answer_ends_where_the_context_does(child):
    prompt = "x" * (CONTEXT - len("[user]") - len("[assistant]") - 1)
    child.ask("full", prompt, temperature=0)
    done = child.until_done("full")
    assert (done.usage.prompt_tokens, done.usage.tokens) == (CONTEXT - 1, 1)
    assert done.reason == "length"


@every_model
def test_what_is_known_of_a_prompt_is_not_read_again(child):
    child.ask("a", "a long story of many words", temperature=0, max_tokens=3)
    child.until_done("a")
    child.ask("b", "a long story of many words", temperature=0, max_tokens=3)
    usage = child.until_done("b").usage
    assert 0 < usage.cached_tokens < usage.prompt_tokens
    assert child.text_of("a") == child.text_of("b")


@every_model
def test_a_template_that_refuses_is_an_answer(child):
    params = ChatParams(messages=(ChatMessage(role="assistant", content="me first"),))
    child.send(Generate(task_id="t", params=params))
    done = child.until_done("t")
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "a user speaks first" in done.error


HELLO = (ChatMessage(role="user", content="hello"),)
LOOK = Tool(name="look", parameters={"type": "object", "properties": {"days": {"type": "integer"}}})


def ask(child, messages=HELLO, **params):
    """The end of what was asked for, and all that came before it."""
    task_id = f"t-{len(child.reports)}"
    params["sampling"] = Sampling(**{"temperature": 0, "max_tokens": 40, **params.get("sampling", {})})
    child.send(Generate(task_id=task_id, params=ChatParams(messages=messages, **params)))
    done = child.until_done(task_id)
    steps = [report for report in child.reports if isinstance(report, Step)]
    return done, [text for step in steps for text in step.texts if text.task_id == task_id]


@every_model
def test_what_it_thinks_says_and_calls_is_told_apart(child):
    done, texts = ask(child, tools=(LOOK,))
    assert done.reason == "stop"
    assert done.usage.tokens == sum(text.tokens for text in texts) == len(TOLD)
    assert [(text.kind, text.text) for text in texts if text.text] == [("reasoning", "hm"), ("text", "Yes.")]
    [call] = [text.call for text in texts if text.call]
    assert (call.name, call.arguments) == ("look", '{"days": 3}')
    _, texts = ask(child, tools=(LOOK,), tool_choice="look")
    said = [text.call.name if text.call else text.text for text in texts if text.call or text.text]
    assert said == ["look"], "who has to call says nothing before"
    done, _ = ask(child, tools=(LOOK,), json_schema="{}")
    assert (done.code, "leave out one" in done.error) == ("bad_request", True)


@every_model
def test_json_of_a_schema(child):
    done, texts = ask(child, json_schema='{"enum": ["no", "yes"]}')
    assert (done.reason, "".join(text.text for text in texts) in ('"no"', '"yes"')) == ("stop", True)
    schema = {"type": "object", "properties": {"a": {"type": "null"}}, "required": ["a"], "additionalProperties": False}
    blanks = ((0, 90.0), (1, 90.0))
    done, texts = ask(child, json_schema=json.dumps(schema), logit_bias=blanks, sampling={"max_tokens": 200})
    assert done.reason == "stop", "who likes blanks cannot write them forever"
    assert json.loads("".join(text.text for text in texts)) == {"a": None}
    done, _ = ask(child, json_schema='{"not": {}}')
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "the JSON schema is refused: " in done.error
    assert "Unimplemented" in done.error


@every_model
def test_how_likely_tokens_were_by_the_model_alone(child):
    _, texts = ask(child, top_logprobs=2, logit_bias=((5, 100.0),), sampling={"max_tokens": 3})
    chances = [chosen for text in texts for chosen in text.logprobs]
    assert [chosen.token for chosen in chances] == [5] * 3
    assert {chosen.text for chosen in chances} == {"$"}
    for chosen in chances:
        first, second = chosen.top
        assert first.logprob >= second.logprob >= chosen.logprob


@every_model
def test_penalties_count_the_answer_and_only_one_of_them_the_prompt(child):
    a, b = 0x61 - 0x21 + 2, 0x62 - 0x21 + 2
    bias = ((a, 80.0), (b, 70.0))
    talk = (ChatMessage(role="user", content="a" * 100),)

    def letters(**sampling):
        _, texts = ask(child, talk, logit_bias=bias, sampling=sampling)
        return "".join(text.text for text in texts)

    assert set(letters()) == {"a"}
    assert set(letters(frequency_penalty=2)) == {"a", "b"}
    assert letters(frequency_penalty=2, presence_penalty=2, max_tokens=1) == "a"
    assert letters(repetition_penalty=2, max_tokens=1) == "b"


def test_the_same_file_says_the_same_on_every_engine(start, held):
    settings = [{}, {"repetition_penalty": 1.3}, {"frequency_penalty": 1.5, "repetition_penalty": 1.1}]
    said = set()
    for engine in MODELS:
        if engine not in held:
            held[engine] = start(engine)
        child = held[engine]
        child.reports.clear()
        said.add(tuple("".join(text.text for text in ask(child, sampling=each)[1]) for each in settings))
    assert len(said) == 1
    assert len(set(*said)) == len(settings)


@every_model
def test_a_token_that_there_is_not_is_named(child):
    done, _ = ask(child, logit_bias=((100_000, 1.0),))
    assert (done.reason, done.code) == ("error", "bad_request")
    assert "and none is 100000" in done.error


@pytest.mark.long
@pytest.mark.parametrize("engine", ["scripted", *MODELS])
def test_it_ends_when_it_is_told_to_and_says_no_word_of_a_request(start, engine):
    with start(engine) as child:
        child.ask("t", "secret", temperature=0, max_tokens=400)
        child.ask("over", "secret" * CONTEXT)
        refused = ChatParams(messages=(ChatMessage(role="assistant", content="secret"),))
        child.send(Generate(task_id="refused", params=refused))
        child.until_tokens(3)
        child.send(Stop())
        child.rest()
        assert child.wait() == 0
        child.close()
        assert child.statuses()[-2:] == ["RunnerShuttingDown", "RunnerShutdown"]
        assert b"secret" not in child.errors


@pytest.mark.long
@pytest.mark.parametrize("engine", ["scripted", *MODELS])
def test_it_does_not_outlive_its_node(start, engine):
    with start(engine) as child:
        child.ask("t", temperature=0, max_tokens=400)
        child.until_tokens(3)
        child.end_of_file()
        assert child.wait(10) == 0
