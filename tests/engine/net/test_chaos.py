"""Faults on a transport that has none: seeded dice, and a clock that jumps."""

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.net.chaos import FaultyTransport
from exo_cli.engine.net.faults import NetworkFaults, parse_chaos_spec
from exo_cli.engine.net.memory import MemoryNetwork, MemoryTransport


@pytest.mark.parametrize(
    ("words", "faults", "seed"),
    [
        ("drop=5%,delay=50ms", NetworkFaults(drop=0.05, delay_seconds=(0.05, 0.05)), 0),
        ("delay=10ms-2s,seed=7", NetworkFaults(delay_seconds=(0.01, 2.0)), 7),
        ("lose=1%", NetworkFaults(lose_request=0.005, lose_response=0.005), 0),
        ("drop=0.5%", NetworkFaults(drop=0.005), 0),
        ("drop=100%", NetworkFaults(drop=1.0), 0),
    ],
)
def test_the_words_of_the_option(words: str, faults: NetworkFaults, seed: int) -> None:
    assert parse_chaos_spec(words) == (faults, seed)


class Asked:
    """A node that answers, on a good network, and one with faults that asks and hears it."""

    def __init__(self, faults: NetworkFaults, seed: int = 0) -> None:
        network = MemoryNetwork()
        self.other = MemoryTransport(network, "other")
        self.own = FaultyTransport(MemoryTransport(network, "own"), faults, seed)
        self.own.subscribe("other", "events")
        self.questions: list[bytes] = []

    async def answer(self, question: bytes) -> bytes:
        self.questions.append(question)
        return question

    async def serve(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.other.serve, self.answer, self.answer)

    async def ask(self, timeout_seconds: float = 10.0) -> bytes:
        return await self.own.request("other", b"x", timeout_seconds=timeout_seconds)

    async def heard(self) -> list[int]:
        numbers: list[int] = []
        with trio.move_on_after(60):
            while True:
                numbers += [int(payload) for _, payload in await self.own.receive()]
        return numbers


async def dropped(seed: int) -> list[int]:
    nodes = Asked(NetworkFaults(drop=0.3, delay_seconds=(0.1, 2.0)), seed)
    for number in range(1000):
        nodes.other.publish("events", b"%d" % number)
    return await nodes.heard()


async def test_what_is_dropped_hangs_on_the_seed_and_the_rest_keeps_its_order(autojump_clock: MockClock) -> None:
    once = await dropped(1)
    assert 600 < len(once) < 800
    assert once == sorted(once)
    assert once == await dropped(1)
    assert once != await dropped(2)


async def test_a_delay_is_there_both_ways_and_part_of_the_deadline(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    nodes = Asked(NetworkFaults(delay_seconds=(1.0, 1.0)))
    await nodes.serve(nursery)
    before = trio.current_time()
    assert await nodes.ask() == b"x"
    assert trio.current_time() - before == pytest.approx(2.0)
    for timeout_seconds, reached in ((0.5, 1), (1.5, 2)):
        before = trio.current_time()
        with pytest.raises(trio.TooSlowError):
            await nodes.ask(timeout_seconds)
        assert trio.current_time() - before == pytest.approx(timeout_seconds)
        assert len(nodes.questions) == reached


async def test_a_lost_answer_is_not_a_lost_request(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    nodes = Asked(NetworkFaults(lose_request=1.0))
    await nodes.serve(nursery)
    with pytest.raises(trio.BrokenResourceError, match="lost a request"):
        await nodes.ask()
    assert nodes.questions == []
    nodes.own.faults = NetworkFaults(lose_response=1.0)
    with pytest.raises(trio.BrokenResourceError, match="lost an answer"):
        await nodes.ask()
    assert nodes.questions == [b"x"]


async def test_what_is_late_is_not_lost_by_who_stops_waiting(autojump_clock: MockClock) -> None:
    nodes = Asked(NetworkFaults(delay_seconds=(1.0, 1.0)))
    heard: list[bytes] = []
    for number in range(20):
        nodes.other.publish("events", b"%d" % number)
        with trio.move_on_after(0.3):
            heard += [payload for _, payload in await nodes.own.receive()]
    assert 0 < len(heard) < 20
    assert [int(each) for each in heard] + await nodes.heard() == list(range(20))


async def test_what_others_ask_it_is_left_alone(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    nodes = Asked(NetworkFaults(drop=1.0, lose_request=1.0, delay_seconds=(9.0, 9.0)))
    await nursery.start(nodes.own.serve, nodes.answer, nodes.answer)
    before = trio.current_time()
    assert await nodes.other.request("own", b"x", timeout_seconds=5) == b"x"
    assert trio.current_time() == before
