"""Rounds of 200 concurrent streams through `exo serve` and a real node, with disconnects and a deletion."""

from collections import Counter
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, ServerHandle, join_deltas

N_WORDS = 20
MODELS = ["a", "b", "c", "d"] * 40 + ["doomed"] * 40  # an instance takes 65 at a time
N_DISCONNECTS, N_BEFORE_DELETE = 50, 20
# The instance to be deleted completes a fixed number of requests, then blocks.
ECHO = "rate 500\necho\n"
DOOMED = ECHO + "block\n" + "".join(f"request {number}:\n{ECHO}" for number in range(1, N_BEFORE_DELETE + 1))


class Service(NamedTuple):
    home: Home
    server_pid: int
    api: ServerHandle
    doomed_script: Path


@contextmanager
def start_service(folder):
    """Start a node with an instance of each model that is never deleted, and `exo serve`."""
    with closing(Home(folder / "load", folder / "load-scratch", folder / "cache")) as home:
        home.start()
        script, doomed_script = folder / "load.txt", folder / "doomed.txt"
        script.write_text(ECHO)
        doomed_script.write_text(DOOMED)
        for model in sorted({*MODELS} - {"doomed"}):
            home.place(model, script)
        command = home.spawn("serve", "--no-auto-place", "--listen", "127.0.0.1:0")
        url = wait_until(lambda: command.err.partition("http://")[2].partition("\n")[0], "the server URL")
        api = ServerHandle(int(url.partition(":")[2].partition("/")[0]), None, None)
        yield Service(home, command.process.pid, api, doomed_script)


class LoadRound:
    """One round of concurrent requests."""

    def __init__(self, api):
        self.api = api
        self.responses = {}
        self.half_done = trio.Event()

    async def send_chat(self, number):
        """Send a streaming request and store the response."""
        self.responses[number] = await stream_chat(self.api, MODELS[number], number)
        if sum(MODELS[index] == "doomed" for index in self.responses) == N_BEFORE_DELETE:
            self.half_done.set()

    async def send_and_disconnect(self, number, seconds):
        """Send a request and disconnect after `seconds`."""
        with trio.move_on_after(seconds):
            await self.send_chat(number)

    async def run(self, rng, delete):
        """Run all clients concurrently. Call `delete` once the doomed instance has served half of its requests."""
        n_stable = MODELS.index("doomed")
        disconnecting = set(rng.sample(range(n_stable), N_DISCONNECTS))
        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                for number in range(len(MODELS)):
                    if number in disconnecting:
                        nursery.start_soon(self.send_and_disconnect, number, rng.uniform(0, 3))
                    else:
                        nursery.start_soon(self.send_chat, number)
                await self.half_done.wait()
                await trio.to_thread.run_sync(delete)
        assert self.responses.keys() >= set(range(len(MODELS))) - disconnecting


async def stream_chat(api, model, number):
    """Send a streaming request as client `number` and return the complete response."""
    async with api.connect() as client:
        messages = [{"role": "user", "content": make_prompt(number)}]
        await client.request("POST", CHAT_PATH, {"model": model, "messages": messages, "stream": True})
        return await client.read_response()


def make_prompt(number):
    """Return a prompt unique to this client, which the model echoes."""
    return " ".join(f"{number}-{word}" for word in range(N_WORDS))


def check_outcome(response, number):
    """Check the response text and return its finish reason or error code."""
    if response.status != 200:
        return response.error["code"]
    *events, last = response.events
    if "error" in last:
        assert make_prompt(number).startswith(join_deltas(events))
        return last["error"]["code"]
    assert join_deltas(events) == make_prompt(number)
    return last["choices"][0]["finish_reason"]


def count_tasks(home):
    """Return the number of tasks in the cluster state."""
    counts = home.record_counts()
    return counts["TaskCreated"] - counts["TaskDeleted"]


def delete_after_admission(home, instance_id):
    """Delete the doomed instance once it has all its requests. A later one would rightly get a 404."""

    def count_admitted():
        return sum(event["task"]["instance_id"] == instance_id for event in home.events("TaskCreated"))

    wait_until(lambda: count_admitted() == MODELS.count("doomed"), "all requests to arrive")
    home.call("delete", instance_id=instance_id)


async def check_round(service, rng):
    """Run one round. Only the deleted instance's unfinished streams fail, and no task is left."""
    home, load_round = service.home, LoadRound(service.api)
    doomed = await trio.to_thread.run_sync(home.place, "doomed", service.doomed_script)
    await load_round.run(rng, partial(delete_after_admission, home, doomed))
    outcomes = {number: check_outcome(response, number) for number, response in load_round.responses.items()}
    assert {outcome for number, outcome in outcomes.items() if MODELS[number] != "doomed"} == {"stop"}
    doomed_outcomes = Counter(outcome for number, outcome in outcomes.items() if MODELS[number] == "doomed")
    assert doomed_outcomes == {"stop": N_BEFORE_DELETE, "instance_deleted": MODELS.count("doomed") - N_BEFORE_DELETE}
    await trio.to_thread.run_sync(wait_until, lambda: not count_tasks(home), "no task in the state")
