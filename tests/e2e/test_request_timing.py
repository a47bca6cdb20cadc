"""Request timings on real nodes: the log, `exo tasks --finished` and `exo replay --why TASK`."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long
MAX_REQUEST_LOG_BYTES = 2000
SECRET = "a confidential prompt"


@pytest.fixture(scope="module")
def homes(new_home, script):
    engine = script(
        "on load sleep 0.3",
        "repeat 3 token x",
        "request 4:",
        "token x",
        "sleep 2",
        "repeat 2 token x",
        "on follow sleep 2",
    )
    desk, lap = new_home(), new_home()
    desk.start(name="desk", engine=engine)
    lap.start(name="lap", engine=engine, peer=desk)
    return desk, lap


def chat(home, **params):
    messages = [{"role": "user", "content": SECRET}]
    return home.call("chat", model="m", messages=messages, deadline_seconds=100, **params)["item"]["task_id"]


def test_slow_request_is_logged_listed_and_explained(homes):
    desk, lap = homes
    # Rank 0 is on desk, so lap has to pass on how long the request waited for the load.
    first = chat(lap, place=True, placement={"nodes": ["desk", "lap"], "layers": [1, 1], "strategy": "tensor"})
    chat(lap), chat(lap)
    wait_until(lambda: len(desk.events("TaskDeleted")) == 3, "three logged tasks")
    n_records = len(desk.records())
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(chat, lap, client="c" * 64, sampling={"temperature": 0.7, "top_p": 0.9, "max_tokens": 4096})
        wait_until(lambda: len(desk.events("TaskCreated")) == 4, "the slow task")
        queued, slow = chat(desk), slow.result()
    wait_until(lambda: len(lap.events("TaskDeleted")) == 5, "five logged tasks")

    items = {item["task_id"]: item for item in lap.exo("tasks", "--finished", "-o", "json").ok().items}
    assert list(items)[::4] == [first, queued]
    assert items[first]["load_seconds"] >= 0.3
    assert items[slow]["decode_seconds"] >= 1.5
    assert (items[slow]["prompt_tokens"], items[slow]["tokens"], items[slow]["hosts"]) == (3, 3, ["desk", "lap"])
    assert lap.exo("tasks", "--last", 1, "-o", "name").ok().out == f"task/{queued}\n"
    report = lap.exo("replay", "--why", slow[:8]).ok().out
    assert f"{slow} (m on desk, lap) took" in report
    assert "decode added" in report
    assert not desk.find_files_containing(SECRET.encode())

    # The dearest request outlasts a second, so its start and its runners' changes of status are logged too.
    wait_until(lambda: {item["status"] for item in desk.runners()} == {"RunnerReady"}, "idle runners")
    lines = [line for file in desk.paths.log.glob("*.log") for line in file.read_bytes().splitlines(keepends=True)]
    events = [(record.get("event", {}), len(line)) for line in lines[1 + n_records :] if (record := json.loads(line))]
    own = [size for event, size in events if event.get("task_id") == slow or "runner_status" in event]
    assert len(own) == 5
    assert sum(own) < MAX_REQUEST_LOG_BYTES
