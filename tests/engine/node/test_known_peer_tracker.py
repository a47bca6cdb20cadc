"""The tracking of lost peers while the log cannot be read."""

from types import SimpleNamespace

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.core.events import NodeTimedOut
from exo_cli.engine.node.discovery import KnownPeerTracker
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
