"""Failure cases of secret rotation. `e2e/test_secret_rotation.py` covers rotation on real nodes."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli import __version__
from exo_cli.engine.core.consensus.failure_detector import SUSPECT_SECONDS, FailureDetector
from exo_cli.engine.core.errors import ConflictError, UnavailableError
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.rpc.handlers.secret_rotation import PREPARE_LEASE_SECONDS, SecretRotationHandlers
from exo_cli.engine.rpc.methods import build_method_table
from exo_cli.engine.system.home.cluster_files import generate_secret, read_secret
from exo_cli.engine.system.home.paths import find_paths
from tests.support.builders import make_node_facts, make_state

OK = ControlResponse(result={})


class FakePeers:
    """Peers that succeed until the step `since`, then return their configured response (None hangs)."""

    def __init__(self, responses, since):
        self._responses, self._since, self.requests = responses, since, []

    async def request(self, address, message, _seconds):
        self.requests.append((address, message.method, "secret" in message.params))
        steps = ["node", "keep_secret", "take_secret"]
        response = self._responses[address] if steps.index(message.method) >= steps.index(self._since) else OK
        if response is None:
            await trio.sleep_forever()
        if isinstance(response, Exception):
            raise response
        return SimpleNamespace(body=response)


class FakeLostPeers:
    """Known peers that are no longer cluster members."""

    def __init__(self):
        self.names = {}

    async def lost(self):
        return self.names

    def forget_lost(self):
        self.names = {}


@pytest.fixture
def make_rotation(nursery):
    """A factory for node `a` and its rotation handlers, given each peer's response."""

    def make(version=__version__, since="keep_secret", **responses):
        membership = FailureDetector()
        for name in responses:
            membership.record_contact(name, 1, f"at_{name}", trio.current_time())
        nodes = {name: make_node_facts(name, addresses=(f"at_{name}",), version=version) for name in ("a", *responses)}
        peers, lost = (
            FakePeers({f"at_{name}": response for name, response in responses.items()}, since),
            FakeLostPeers(),
        )
        submitted = []

        async def submit(submission):
            submitted.append(submission.command)
            return SimpleNamespace(status="applied")

        node = SimpleNamespace(
            submit=submit,
            submitted=submitted,
            node_id="a",
            name="a",
            secret=generate_secret(),
            has_cluster_secret=True,
            paths=find_paths(),
            state=make_state(nodes=nodes),
            peers=peers,
            request_peer=peers.request,
            replica=SimpleNamespace(is_master=True, membership=membership, facts=nodes["a"]),
            lost=lost,
            discovery=SimpleNamespace(known_peers=SimpleNamespace(lost_peers=lost.lost, forget_lost=lost.forget_lost)),
            rekey=lambda secret: setattr(node, "secret", secret),
        )
        return SecretRotationHandlers(node, nursery), node

    return make


async def fail_on_event(_event):
    raise AssertionError("rotation must not emit events")


@pytest.mark.parametrize(
    "failure", [trio.TooSlowError(), trio.BrokenResourceError("gone"), ErrorResponse(code="x", reason="?")]
)
async def test_secret_is_unchanged_unless_all_peers_prepare(make_rotation, failure):
    rotation, node = make_rotation(b=OK, c=failure)
    old_secret = node.secret
    with pytest.raises(UnavailableError, match=r"the secret was not rotated.*\n  c \(c\): "):
        await rotation.rotate({}, fail_on_event)
    assert (node.secret, read_secret(node.paths.next_secret)) == (old_secret, None)
    assert "take_secret" not in {method for _, method, _ in node.peers.requests}
    assert node.peers.requests[-1][2] is False, "prepared peers must discard the new secret"


async def test_prepared_secret_is_retained_while_peer_may_have_committed(make_rotation):
    rotation, node = make_rotation(since="node", b=trio.BrokenResourceError("secret mismatch"), c=OK)
    prepared_secret = generate_secret()
    await rotation.prepare({"secret": prepared_secret.text, "by": "a"}, fail_on_event)  # Interrupted after b committed.
    with pytest.raises(UnavailableError, match=r"b \(b\): secret mismatch"):
        await rotation.rotate({}, fail_on_event)
    assert read_secret(node.paths.next_secret) == prepared_secret
    assert {method for _, method, _ in node.peers.requests} == {"node"}


async def test_cancelled_prepare_is_rolled_back(make_rotation, autojump_clock):
    rotation, node = make_rotation(b=None, c=OK)
    old_secret = node.secret
    with trio.move_on_after(0.1):
        await rotation.rotate({}, fail_on_event)
    assert (node.secret, read_secret(node.paths.next_secret)) == (old_secret, None)
    assert ("at_c", "keep_secret", False) in node.peers.requests
    await rotation.prepare({"secret": old_secret.text, "by": "c"}, fail_on_event)


@pytest.mark.parametrize("failure", ["silent", "restarted"])
async def test_failed_coordinator_does_not_block_next_rotation(make_rotation, autojump_clock, failure):
    rotation, node = make_rotation(b=OK, c=OK)
    first, second = generate_secret(), generate_secret()
    await rotation.prepare({"secret": first.text, "by": "b"}, fail_on_event)
    if failure == "restarted":
        node.replica.membership.record_contact("b", 2, "at_b", trio.current_time())
    else:
        await trio.sleep(SUSPECT_SECONDS + 1)
    await rotation.prepare({"secret": second.text, "by": "c"}, fail_on_event)
    assert read_secret(node.paths.next_secret) == second


async def test_commit_phase_completes_despite_client_cancellation(make_rotation, autojump_clock):
    rotation, node = make_rotation(since="take_secret", b=None)
    old_secret = node.secret
    with trio.move_on_after(0.1):
        await rotation.rotate({}, fail_on_event)
    assert node.secret == read_secret(node.paths.secret) != old_secret
    assert read_secret(node.paths.previous_beacon_key) not in {None, old_secret, node.secret}


@pytest.mark.parametrize("yes", [False, True])
async def test_client_cannot_exclude_every_full_member(make_rotation, autojump_clock, yes):
    rotation, node = make_rotation(b=OK)
    node.replica.facts, old_secret = SimpleNamespace(is_client=True), node.secret
    node.replica.membership.remove("b")
    with pytest.raises(UnavailableError, match="only --client nodes"):
        await rotation.rotate({"yes": yes}, fail_on_event)
    assert node.secret == old_secret


async def test_client_can_rotate_together_with_a_full_member(make_rotation):
    rotation, node = make_rotation(b=OK)
    node.replica.facts, node.lost.names = SimpleNamespace(is_client=True), {"n-z": "laptop"}
    assert (await rotation.rotate({"yes": True}, fail_on_event))["item"]["excluded"] == ["laptop (n-z)"]


async def test_peer_without_heartbeat_counts_as_unreachable(make_rotation, autojump_clock):
    rotation, node = make_rotation(b=OK)
    node.replica.membership.remove("b")
    with pytest.raises(ConflictError, match=r"locked out.*: b") as caught:
        await rotation.rotate({}, fail_on_event)
    assert caught.value.code == "away"


async def test_peer_with_late_heartbeat_counts_as_reachable(make_rotation, nursery, autojump_clock):
    """All heartbeats look overdue to a node that has just resumed from sleep."""
    rotation, node = make_rotation(b=OK)
    await trio.sleep(20)

    async def send_heartbeat():
        await trio.sleep(0.5)
        node.replica.membership.record_contact("b", 1, "at_b", trio.current_time())

    nursery.start_soon(send_heartbeat)
    item = (await rotation.rotate({"yes": True}, fail_on_event))["item"]
    assert (item["nodes"], item["excluded"]) == (["a (a)", "b (b)"], [])


async def test_lost_peer_requires_confirmation_once(make_rotation):
    rotation, node = make_rotation(b=OK)
    node.lost.names = {"n-z": "laptop"}
    with pytest.raises(ConflictError, match=r"locked out.*: laptop \(n-z\)"):
        await rotation.rotate({}, fail_on_event)
    assert (await rotation.rotate({"yes": True}, fail_on_event))["item"]["excluded"] == ["laptop (n-z)"]
    assert (await rotation.rotate({}, fail_on_event))["item"]["excluded"] == []


async def test_rotation_is_rejected_before_node_joins(make_rotation):
    rotation, node = make_rotation()
    node.state = make_state(nodes={})
    node.replica.facts, node.replica.follower = (
        make_node_facts(),
        SimpleNamespace(link=SimpleNamespace(phase="seeking")),
    )
    old_secret = node.secret
    with pytest.raises(UnavailableError, match="not joined"):
        await rotation.rotate({}, fail_on_event)
    assert node.secret == old_secret


async def test_node_without_secret_exposes_no_prepare_or_commit_method(make_rotation, nursery):
    _, node = make_rotation()
    assert {"rotate", "keep_secret", "take_secret"} < build_method_table(node, nursery).keys()
    node.has_cluster_secret = False
    assert {"rotate", "keep_secret", "take_secret"} & build_method_table(node, nursery).keys() == {"rotate"}


async def test_version_mismatch_aborts_before_contacting_peers(make_rotation):
    rotation, node = make_rotation(version="0.0.9", b=OK)
    with pytest.raises(ConflictError, match=r"b \(b\) runs 0.0.9"):
        await rotation.rotate({}, fail_on_event)
    assert node.peers.requests == []


async def test_only_one_coordinator_holds_prepare_lease(make_rotation, autojump_clock):
    rotation, node = make_rotation(b=OK, c=OK)
    first, second = generate_secret(), generate_secret()
    await rotation.prepare({"secret": first.text, "by": "b"}, fail_on_event)
    for params in ({"secret": second.text, "by": "c"}, {"by": "c"}):
        with pytest.raises(ConflictError, match="another node"):
            await rotation.prepare(params, fail_on_event)
    assert read_secret(node.paths.next_secret) == first
    with pytest.raises(ConflictError, match="did not receive"):
        await rotation.commit({"fingerprint": second.fingerprint}, fail_on_event)
    await rotation.prepare({"by": "b"}, fail_on_event)
    assert read_secret(node.paths.next_secret) is None
    await rotation.prepare({"secret": first.text, "by": "b"}, fail_on_event)
    await trio.sleep(PREPARE_LEASE_SECONDS)
    await rotation.prepare({"secret": second.text, "by": "c"}, fail_on_event)
    assert read_secret(node.paths.next_secret) == second
