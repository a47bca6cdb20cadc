"""A model that two real nodes split prefills a rewritten history without logging it or delaying its own end."""

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.rpc_splits import share_secret
from tests.engine.inference.llamacpp.random_gguf import write_cache_model
from tests.support.agent_traffic import FINAL_ANSWER, TEMPLATE, add_reply, invent_conversation, invent_text

pytestmark = pytest.mark.slow
CONTEXT = 32768


def chat(home, instance_id, request):
    """Return a request's usage, and the request in which the user replies to its answer."""
    params = request.model_copy(update=FINAL_ANSWER).model_dump(mode="json", exclude_defaults=True)
    texts = []
    with home.client() as client:
        events = client.stream("chat", model=instance_id, **params)
        while True:
            try:
                texts.append(next(events).get("text", ""))
            except StopIteration as end:
                return end.value["item"]["usage"], add_reply(request, "".join(texts))


def read_memory(home):
    return next(runner["memory"] for runner in home.runners() if runner["rank"] == 0)


def test_split_prefills_while_idle(new_home, tmp_path):
    desk, laptop = homes = new_home(), new_home()
    share_secret(homes)
    desk.start("--threads", 1, name="desk")
    laptop.start("--threads", 1, name="laptop", peer=desk)
    tokenizer = {"tokenizer.chat_template": TEMPLATE, "tokenizer.ggml.add_bos_token": False}
    model = write_cache_model(tmp_path / "m.gguf", "recurrent", context=CONTEXT, tokenizer=tokenizer)
    options = "--engine", "mlx", "--context", CONTEXT, "--draft", "none", "--nodes", "desk,laptop", "--min-nodes", 2
    instance_id = desk.exo("place", model, *options, seconds=120).ok().out.strip()
    [leader] = [home for home in homes if any(each["rank"] == 0 and each.get("memory") for each in home.runners())][:1]

    *_, request = invent_conversation("A", invent_text("system", 200), (3,), step_characters=400)
    _, follow_up = chat(desk, instance_id, request)
    wait_until(lambda: read_memory(leader).get("idle_prefilled_tokens"), "the idle prefill")
    usage, _ = chat(desk, instance_id, follow_up)
    assert usage["prompt_tokens"] - usage["cached_tokens"] < 30

    *_, long_request = invent_conversation("B", invent_text("system", 200), (3,), step_characters=3000)
    chat(desk, instance_id, long_request)
    desk.delete(instance_id)  # The other rank is still held.
    desk.wait_idle()
    assert len(desk.events("TaskDeleted")) == 3
    assert "RunnerFailed" not in {event["runner_status"]["type"] for event in desk.events("RunnerStatusUpdated")}
