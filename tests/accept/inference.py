"""Inference acceptance tests: memory stability, prefix caching and fault recovery."""

import itertools

import psutil
import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Assign, Cancel, Done, Generate, Load, Warmup
from tests.e2e.cluster import wait_until
from tests.engine.inference import smollm
from tests.engine.inference.tiny_models import CONTEXT, LAYERS
from tests.engine.runner.child_harness import RunnerProcess, count_tokens, make_instance
from tests.support.tiny_architectures import write_tiny_model

CHATS, CANCEL_EVERY, WARMUP_CHATS = 500, 5, 100
FAULTS = ("raise broken", "block hard", "abort", "exit 3")
STARTUP_CASES = [
    ("connect", 2, 1),
    ("connect", 3, 0),
    *itertools.product(("load", "warmup"), (1, 3), (0,)),
    ("load", 3, 2),
]
"""(startup phase, world size, failing rank)."""
STALL_SECONDS = 6
RECOVERY_SECONDS = 60


def test_runner_memory_is_stable_over_many_chats(tmp_path, record_metric):
    """Cache memory stays bounded over many distinct prompts, every fifth of them canceled."""
    model_dir = write_tiny_model(
        tmp_path / "m", "llama", narrow=True, hidden_size=256, intermediate_size=512, head_dim=64
    )
    sizes = []
    with RunnerProcess(env=blas_environment(tmp_path, 1), forks=False) as child:
        child.make_ready(model=model_dir, layers=LAYERS, context=CONTEXT)
        process = psutil.Process(child.pid)
        for number in range(CHATS):
            child.submit(f"t-{number}", f"{number} " * 60, max_tokens=12)
            if number % CANCEL_EVERY == 0:
                child.until(lambda report: count_tokens(report) or isinstance(report, Done))  # output may be empty
                child.send(Cancel(task_id=f"t-{number}"))
            child.wait_for_done(f"t-{number}")
            child.reports.clear()
            sizes.append(process.memory_info().rss)
    baseline, after = max(sizes[:WARMUP_CHATS]), max(sizes[-WARMUP_CHATS:])
    record_metric(f"memory after {CHATS} chats / after {WARMUP_CHATS}", f"{after / baseline:.3f}", "1.05")
    assert after <= 1.05 * baseline


@pytest.fixture(scope="module")
def smollm_runner(tmp_path_factory):
    """A SmolLM2 runner with the KV cache budget of a real instance."""
    cache = tmp_path_factory.mktemp("cache")
    instance = make_instance("mlx", layers=smollm.LAYERS, context=8192)
    card = instance.model_card.model_copy(update={"n_kv_heads": 3, "head_dim": 64})
    with RunnerProcess(cache=cache, env=blas_environment(cache, 1)) as child:
        child.send(Assign(instance=instance.model_copy(update={"model_card": card}), runner_id="i-1-0", threads=1))
        child.send(Load(model_path=str(smollm.gguf_file())), Warmup())
        child.wait_for_status("RunnerReady", 120)
        yield child


def generate_reply(child, task_id, *turns):
    """Return the reply and usage for `turns`: a system prompt, then alternating user and assistant messages."""
    roles = ("system", *("user", "assistant") * len(turns))
    messages = tuple(ChatMessage(role=role, content=turn) for role, turn in zip(roles, turns, strict=False))
    sampling = Sampling(temperature=0, max_tokens=32)
    child.send(Generate(task_id=task_id, params=ChatParams(messages=messages, sampling=sampling)))
    usage = child.wait_for_done(task_id, 300).usage
    return child.generated_text(task_id), usage


@pytest.mark.model
def test_second_turn_prefills_only_new_tokens(smollm_runner, record_metric):
    turns = ["You are a librarian.", "Here is a list of books. " + "A long story about ships and the sea. " * 200]
    answer, usage = generate_reply(smollm_runner, "first", *turns)
    assert usage.prompt_tokens > 1800
    _, usage = generate_reply(smollm_runner, "second", *turns, answer, "Which of them is the shortest?")
    record_metric(
        f"prefilled in turn 2 of {usage.prompt_tokens} tokens", str(usage.prompt_tokens - usage.cached_tokens), "64"
    )
    assert usage.prompt_tokens - usage.cached_tokens <= 64


@pytest.mark.model
def test_conversations_share_cached_system_prompt(smollm_runner, record_metric):
    system_prompt = "You answer in one short sentence. " * 60
    conversations = {
        name: [system_prompt, question] for name, question in (("a", "What is snow?"), ("b", "Who was Homer?"))
    }
    _, usage = generate_reply(smollm_runner, "before", system_prompt, "Hello.")
    cached_tokens, prompt_tokens = 0, 0
    for number in range(4):
        for name, turns in conversations.items():
            answer, usage = generate_reply(smollm_runner, f"{name}-{number}", *turns)
            turns += [answer, f"And number {number}?"]
            cached_tokens, prompt_tokens = cached_tokens + usage.cached_tokens, prompt_tokens + usage.prompt_tokens
    record_metric(
        "cache hit rate of two conversations with a shared prefix", f"{cached_tokens / prompt_tokens:.3f}", "0.95"
    )
    assert cached_tokens >= 0.95 * prompt_tokens


@pytest.fixture(scope="module")
def cluster(new_home):
    """Three nodes with short stall and ring timeouts."""
    homes = [new_home() for _ in range(3)]
    for number, home in enumerate(homes):
        home.environment |= {"EXO_STALL_SECONDS": str(STALL_SECONDS), "EXO_RING_SECONDS": str(STALL_SECONDS)}
        home.start(**({"peer": homes[0]} if number else {}))
    wait_until(lambda: len(homes[0].nodes()) == len(homes), "three nodes")
    return homes


@pytest.fixture
def write_fault_script(script, tmp_path):
    """Return a function that writes an engine script in which `rank` hits `fault` once, at `line`."""

    def write(rank, line, fault):
        return script(f"rank {rank}:", line.format(f"once {tmp_path / 'done'} {fault}"), "always:", "token ok")

    return write


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("phase", "ranks", "rank"), STARTUP_CASES)
def test_queued_chat_survives_runner_startup_fault(cluster, write_fault_script, phase, ranks, rank, fault):
    engine = write_fault_script(rank, f"on {phase} {{}}", fault)
    item = cluster[0].call("place", model="m", engine=f"scripted:{engine}", min_nodes=ranks)["item"]
    assert cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS).ok().out == "ok\n"
    # A completed request clears the failure from the state, so only the log still has it.
    updates = (event for event in cluster[0].events("RunnerStatusUpdated") if event["runner_id"] in item["runners"])
    assert any(event["runner_status"]["type"] == "RunnerFailed" for event in updates)
    cluster[0].clear()
    assert [home.runner_processes() for home in cluster] == [[], [], []]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("tokens", [0, 6])
def test_generation_fault_fails_chat_only_if_the_runner_survives(cluster, write_fault_script, ranks, tokens, fault):
    """Only rank 0 generates in the scripted engine. The MLX tests cover faults on other ranks."""
    engine = write_fault_script(0, f"repeat {tokens} token x\n{{}}", fault)
    cluster[0].place("m", engine, min_nodes=ranks)
    result = cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS)
    code, ending = (7, "") if fault.startswith("raise") else (0, "ok")
    assert (result.code, result.out.strip()) == (code, "x" * tokens + ending)
    answer = cluster[0].exo("chat", "hello", seconds=RECOVERY_SECONDS).ok().out
    assert answer == "x" * tokens + "ok\n"
    cluster[0].clear()
    assert [home.runner_processes() for home in cluster] == [[], [], []]
