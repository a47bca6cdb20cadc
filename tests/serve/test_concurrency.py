"""Two hundred streams at once through `exo serve` and a real node: what happens to some is nothing to the others."""

import random
from collections import Counter

import psutil
import pytest
import trio

from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT, Served, text_in

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
ROUNDS, WORDS = 10, 20
MODELS = ["a", "b", "c", "d"] * 40 + ["doomed"] * 40  # an instance takes 65 at a time
LEAVING, ANSWERED = 50, 20
# The doomed instance comes to the end of so many answers.
ECHO = "rate 500\necho\n"
DOOMED = ECHO + "block\n" + "".join(f"request {number}:\n{ECHO}" for number in range(1, ANSWERED + 1))
SEED = 7
# What Python and its libraries take on the first ways through them.
GROWTH_BYTES = 2 << 20


@pytest.fixture(scope="module")
def home(homes):
    """A node with an instance of each model that stays."""
    home = Home(homes / "crowd", homes / "crowd-scratch", homes / "cache")
    home.start()
    home.script = homes / "doomed.txt"
    home.script.write_text(DOOMED)
    script = homes / "crowd.txt"
    script.write_text(ECHO)
    for model in sorted({*MODELS} - {"doomed"}):
        home.place(model, script)
    yield home
    home.close()


@pytest.fixture
def server(home):
    """`exo serve` as people run it."""
    running = home.begin("serve", "--listen", "127.0.0.1:0")
    url = wait_until(lambda: running.err.partition("http://")[2].partition("\n")[0], "its address", 30)
    return running, Served(int(url.partition(":")[2].partition("/")[0]), None, None)


class Crowd:
    """One round of it."""

    def __init__(self, served):
        self.served = served
        self.answers = {}
        self.half = trio.Event()

    async def listen(self, number):
        """Ask, and keep what comes."""
        async with self.served.connected() as client:
            said = [{"role": "user", "content": words(number)}]
            await client.ask("POST", CHAT, {"model": MODELS[number], "messages": said, "stream": True})
            answer = await client.answer()
        self.answers[number] = answer
        if sum(MODELS[each] == "doomed" for each in self.answers) == ANSWERED:
            self.half.set()

    async def leave(self, number, seconds):
        """Ask, and go away at some moment."""
        with trio.move_on_after(seconds):
            await self.listen(number)

    async def run(self, chance, delete):
        """All at once; `delete` takes the doomed instance away when it has answered half of those who asked it."""
        staying = MODELS.index("doomed")
        leaving = set(chance.sample(range(staying), LEAVING))
        with trio.fail_after(90):
            async with trio.open_nursery() as nursery:
                for number in range(len(MODELS)):
                    if number in leaving:
                        nursery.start_soon(self.leave, number, chance.uniform(0, 3))
                    else:
                        nursery.start_soon(self.listen, number)
                await self.half.wait()
                await trio.to_thread.run_sync(delete)
        assert self.answers.keys() >= set(range(len(MODELS))) - leaving


def words(number):
    """What a client says and is to hear; no two say the same."""
    return " ".join(f"{number}-{word}" for word in range(WORDS))


def end_of(answer, number):
    """How an answer ended; what it said is checked."""
    if answer.status != 200:
        return answer.error["code"]
    *events, last = answer.events
    if "error" in last:
        assert words(number).startswith(text_in(events))
        return last["error"]["code"]
    assert text_in(events) == words(number)
    return last["choices"][0]["finish_reason"]


def tasks_left(home):
    """How many are in the state."""
    counts = home.record_counts()
    return counts["TaskCreated"] - counts["TaskDeleted"]


async def test_what_happens_to_some_is_nothing_to_the_others(home, server):
    running, served = server
    chance, process, taken = random.Random(SEED), psutil.Process(running.process.pid), []
    for _ in range(ROUNDS):
        doomed = await trio.to_thread.run_sync(home.place, "doomed", home.script)
        crowd = Crowd(served)
        await crowd.run(chance, lambda doomed=doomed: home.call("delete", instance_id=doomed))
        ends = {number: end_of(answer, number) for number, answer in crowd.answers.items()}
        assert {end for number, end in ends.items() if MODELS[number] != "doomed"} == {"stop"}
        of_doomed = Counter(end for number, end in ends.items() if MODELS[number] == "doomed")
        assert of_doomed == {"stop": ANSWERED, "instance_deleted": MODELS.count("doomed") - ANSWERED}
        await trio.to_thread.run_sync(wait_until, lambda: not tasks_left(home), "no task in the state", 5)
        taken.append(process.memory_info().rss)
    assert max(taken[3:]) - taken[2] < GROWTH_BYTES, taken
