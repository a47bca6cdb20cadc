"""The tracking of peers that were lost, moved or left permanently."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.node.discovery import KnownPeerTracker, merge_known_peers
from exo_cli.engine.system.home.known_peers import KnownPeers, write_peers
from tests.support.builders import make_state


@pytest.mark.parametrize(
    ("saved_roster", "roster", "lost"),
    [("ab", "ab", ["b"]), ("ab", "a", []), ("", "", ["b"]), ("", "a", ["b"]), ("ab", "", ["b"])],
    ids=["lost", "retired", "older log", "lost before the upgrade", "older log restored"],
)
async def test_restart_forgets_only_a_peer_that_left_the_roster(tmp_path, nursery, saved_roster, roster, lost):
    state, restored = make_state(nodes="ab"), []
    state.cluster_id, state.roster = "c", dict.fromkeys(saved_roster, 0)
    membership = SimpleNamespace(peer_addresses=lambda *_: dict.fromkeys(state.nodes.keys() - {"a"}, "127.0.0.1:2"))
    replica = SimpleNamespace(state=state, membership=membership, node_id="a", address="127.0.0.1:1")
    write_peers(tmp_path / "peers", merge_known_peers(replica, KnownPeers()))
    del state.nodes["b"]
    state.roster = dict.fromkeys(roster, 0)

    async def enqueue(update):
        restored.extend(update.addresses)

    tracker = KnownPeerTracker(
        SimpleNamespace(peers=tmp_path / "peers"), SimpleNamespace(replica=replica, enqueue=enqueue)
    )
    nursery.start_soon(tracker.run)
    await trio.testing.wait_all_tasks_blocked()
    assert [*await tracker.lost_peers()] == lost
    assert len(restored) == len(lost)


def test_former_address_of_a_member_is_retired_until_it_is_used_again():
    state, peers, retired = make_state(nodes="ab"), KnownPeers(), []
    for address in ("10.0.0.2:7101", "10.0.0.22:7101", "10.0.0.2:7101"):
        membership = SimpleNamespace(peer_addresses=lambda *_, address=address: {"b": address})
        replica = SimpleNamespace(state=state, membership=membership, node_id="a", address="10.0.0.1:7101")
        peers = merge_known_peers(replica, peers)
        retired.append(peers.retired)
    assert retired == [(), ("10.0.0.2:7101",), ("10.0.0.22:7101",)]
