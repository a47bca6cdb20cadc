"""The tracking of lost peers while the log cannot be read."""

from types import SimpleNamespace

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.events import NodeTimedOut
from exo_cli.engine.node.discovery import KnownPeerTracker, merge_known_peers
from exo_cli.engine.system.home.known_peers import KnownPeers
from tests.support.builders import make_record, make_state


async def test_departure_is_found_once_the_log_is_readable_again(tmp_path):
    state, records = make_state(nodes="ab"), None

    async def read_records(first_index):
        if records is None:
            raise BadDataError("cannot read the event log")
        return [record for record in records if record.index >= first_index]

    membership = SimpleNamespace(peer_addresses=lambda *_: dict.fromkeys(state.nodes.keys() - {"a"}, "127.0.0.1:2"))
    replica = SimpleNamespace(state=state, membership=membership, node_id="a", address="127.0.0.1:1")
    tracker = KnownPeerTracker(
        SimpleNamespace(data=tmp_path), SimpleNamespace(replica=replica, read_records=read_records)
    )
    assert not await tracker.lost_peers()
    del state.nodes["b"]
    state.index += 1
    assert [*await tracker.lost_peers()] == ["b"]
    records = [make_record(NodeTimedOut(node_id="b", reason="retired"), state.index)]
    assert not await tracker.lost_peers()


def test_former_address_of_a_member_is_retired_until_it_is_used_again():
    state, peers, retired = make_state(nodes="ab"), KnownPeers(), []
    for address in ("10.0.0.2:7101", "10.0.0.22:7101", "10.0.0.2:7101"):
        membership = SimpleNamespace(peer_addresses=lambda *_, address=address: {"b": address})
        replica = SimpleNamespace(state=state, membership=membership, node_id="a", address="10.0.0.1:7101")
        peers = merge_known_peers(replica, peers)
        retired.append(peers.retired)
    assert retired == [(), ("10.0.0.2:7101",), ("10.0.0.22:7101",)]
