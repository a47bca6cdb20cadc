"""Rotating: when the secret of the cluster stays as it is. How it changes, real nodes show (`e2e/test_rotating.py`)."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli import __version__
from exo_cli.engine.core.consensus.membership import SUSPECT_SECONDS, FailureDetector
from exo_cli.engine.core.errors import ConflictError, UnavailableError
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.rpc.handlers.secret_rotation import PREPARE_LEASE_SECONDS, SecretRotationHandlers
from exo_cli.engine.system.cluster_files import generate_secret, read_secret
from exo_cli.engine.system.paths import find_paths
from tests.support.builders import a_node, a_state

FINE = ControlResponse(result={})


class Others:
    """The control sockets of the other nodes: what each answers, from one of the `steps` on."""

    def __init__(self, answers, since):
        self._answers, self._since, self.asked = answers, since, []

    async def request(self, address, message, _seconds):
        self.asked.append((address, message.method, "secret" in message.params))
        steps = ["node", "keep_secret", "take_secret"]
        answer = self._answers[address] if steps.index(message.method) >= steps.index(self._since) else FINE
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        return SimpleNamespace(body=answer)


class Lost:
    """Who is remembered, and in no list of nodes any more."""

    def __init__(self):
        self.names = {}

    async def lost(self):
        return self.names

    def forget_lost(self):
        self.names = {}


@pytest.fixture
def rotating(nursery):
    """A function that makes a node `a` beside others, with what they answer."""

    def make(version=__version__, since="keep_secret", **answers):
        heard = FailureDetector()
        for name in answers:
            heard.record_contact(name, 1, f"at_{name}", trio.current_time())
        nodes = {name: a_node(name, addresses=(f"at_{name}",), version=version) for name in ("a", *answers)}
        peers, lost = Others({f"at_{name}": answer for name, answer in answers.items()}, since), Lost()
        node = SimpleNamespace(
            node_id="a",
            name="a",
            secret=generate_secret(),
            paths=find_paths(),
            state=a_state(nodes=nodes),
            peers=peers,
            request_peer=peers.request,
            replica=SimpleNamespace(membership=heard),
            lost=lost,
            lost_peers=lost.lost,
            forget_lost_peers=lost.forget_lost,
            rekey=lambda secret: setattr(node, "secret", secret),
        )
        return SecretRotationHandlers(node, nursery), node

    return make


async def tell(_event):
    raise AssertionError("it tells nothing")


@pytest.mark.parametrize(
    "silence", [trio.TooSlowError(), trio.BrokenResourceError("gone"), ErrorResponse(code="x", reason="?")]
)
async def test_nothing_changes_unless_all_keep_the_new_one(rotating, silence):
    rotation, node = rotating(b=FINE, c=silence)
    before = node.secret
    with pytest.raises(UnavailableError, match=r"the one before.*\n  c \(c\): "):
        await rotation.rotate({}, tell)
    assert (node.secret, read_secret(node.paths.next_secret)) == (before, None)
    assert "take_secret" not in {method for _, method, _ in node.peers.asked}
    assert node.peers.asked[-1][2] is False, "who has it is told to forget it"


async def test_what_was_kept_stays_while_somebody_may_have_taken_it(rotating):
    rotation, node = rotating(since="node", b=trio.BrokenResourceError("it has another secret"), c=FINE)
    kept = generate_secret()
    await rotation.prepare({"secret": kept.text, "by": "a"}, tell)  # cut short when b had taken it
    with pytest.raises(UnavailableError, match=r"b \(b\): it has another"):
        await rotation.rotate({}, tell)
    assert read_secret(node.paths.next_secret) == kept
    assert {method for _, method, _ in node.peers.asked} == {"node"}


async def test_nobody_keeps_what_was_cut_short(rotating, autojump_clock):
    rotation, node = rotating(b=None, c=FINE)
    before = node.secret
    with trio.move_on_after(0.1):
        await rotation.rotate({}, tell)
    assert (node.secret, read_secret(node.paths.next_secret)) == (before, None)
    assert ("at_c", "keep_secret", False) in node.peers.asked
    await rotation.prepare({"secret": before.text, "by": "c"}, tell)


@pytest.mark.parametrize("gone", ["silent", "anew"])
async def test_who_dies_while_it_gives_one_stops_nobody_else(rotating, autojump_clock, gone):
    rotation, node = rotating(b=FINE, c=FINE)
    first, second = generate_secret(), generate_secret()
    await rotation.prepare({"secret": first.text, "by": "b"}, tell)
    if gone == "anew":
        node.replica.membership.record_contact("b", 2, "at_b", trio.current_time())
    else:
        await trio.sleep(SUSPECT_SECONDS + 1)
    await rotation.prepare({"secret": second.text, "by": "c"}, tell)
    assert read_secret(node.paths.next_secret) == second


async def test_who_asked_may_go_once_others_take_it(rotating, autojump_clock):
    rotation, node = rotating(since="take_secret", b=None)
    before = node.secret
    with trio.move_on_after(0.1):
        await rotation.rotate({}, tell)
    assert node.secret == read_secret(node.paths.secret) != before


async def test_who_was_never_heard_is_away(rotating, autojump_clock):
    rotation, node = rotating(b=FINE)
    node.replica.membership.remove("b")
    with pytest.raises(ConflictError, match=r"left outside.*: b") as caught:
        await rotation.rotate({}, tell)
    assert caught.value.code == "away"


async def test_who_is_only_late_is_not_away(rotating, nursery, autojump_clock):
    """As all others are for a node that slept itself and is asked as soon as it wakes."""
    rotation, node = rotating(b=FINE)
    await trio.sleep(20)

    async def speak():
        await trio.sleep(0.5)
        node.replica.membership.record_contact("b", 1, "at_b", trio.current_time())

    nursery.start_soon(speak)
    item = (await rotation.rotate({"yes": True}, tell))["item"]
    assert (item["nodes"], item["outside"]) == (["a (a)", "b (b)"], [])


async def test_who_was_lost_long_ago_is_away_too_and_asked_about_once(rotating):
    rotation, node = rotating(b=FINE)
    node.lost.names = {"n-z": "laptop"}
    with pytest.raises(ConflictError, match=r"left outside.*: laptop \(n-z\)"):
        await rotation.rotate({}, tell)
    assert (await rotation.rotate({"yes": True}, tell))["item"]["outside"] == ["laptop (n-z)"]
    assert (await rotation.rotate({}, tell))["item"]["outside"] == []


async def test_a_newcomer_gives_no_secret_to_itself_alone(rotating):
    rotation, node = rotating()
    node.state = a_state(nodes={})
    node.replica.facts, node.replica.follower = a_node(), SimpleNamespace(link=SimpleNamespace(phase="seeking"))
    before = node.secret
    with pytest.raises(UnavailableError, match="not joined"):
        await rotation.rotate({}, tell)
    assert node.secret == before


async def test_a_node_without_a_secret_is_given_none(rotating):
    rotation, node = rotating()
    assert {"keep_secret", "take_secret"} < rotation.methods().keys()
    node.secret = None
    assert rotation.methods().keys() == {"rotate"}


async def test_nodes_of_another_version_are_left_in_peace(rotating):
    rotation, node = rotating(version="0.0.9", b=FINE)
    with pytest.raises(ConflictError, match=r"b \(b\) has 0.0.9"):
        await rotation.rotate({}, tell)
    assert node.peers.asked == []


async def test_one_node_at_a_time_gives_a_new_one(rotating, autojump_clock):
    rotation, node = rotating(b=FINE, c=FINE)
    first, second = generate_secret(), generate_secret()
    await rotation.prepare({"secret": first.text, "by": "b"}, tell)
    for params in ({"secret": second.text, "by": "c"}, {"by": "c"}):
        with pytest.raises(ConflictError, match="another node"):
            await rotation.prepare(params, tell)
    assert read_secret(node.paths.next_secret) == first
    with pytest.raises(ConflictError, match="not given"):
        await rotation.commit({"fingerprint": second.fingerprint}, tell)
    await rotation.prepare({"by": "b"}, tell)
    assert read_secret(node.paths.next_secret) is None
    await rotation.prepare({"secret": first.text, "by": "b"}, tell)
    await trio.sleep(PREPARE_LEASE_SECONDS)
    await rotation.prepare({"secret": second.text, "by": "c"}, tell)
    assert read_secret(node.paths.next_secret) == second
