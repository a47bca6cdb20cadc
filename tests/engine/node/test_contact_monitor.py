"""Which node is blamed when two members do not share a secret."""

from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.protocol.beacon import derive_beacon_key, encode_beacon
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.node import contact_monitor
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.known_peers import KnownPeers
from exo_cli.engine.system.home.paths import find_paths

LOCAL, REMOTE = "127.0.0.1:2", "192.0.2.1:7101"
PEER_SECRET = generate_secret()
CASES = {  # The peer's address, whether it refuses, this node's previous secret, and the conditions.
    "never rotated": (LOCAL, True, None, [("secret_mismatch", "lap", "desk")]),
    "the peer rotated later": (LOCAL, True, generate_secret(), [("secret_mismatch", "lap", "desk")]),
    "the peer is outdated": (LOCAL, True, PEER_SECRET, [("locked_out", "lap", "desk")]),
    "this node has none": (LOCAL, True, None, [("secret_missing", "desk", "lap")]),
    "this node has none, and the peer is off": (REMOTE, False, None, [("secret_missing", "desk", "lap")]),
    "this node has none, and needs none on one machine": (LOCAL, False, None, []),
}


@pytest.mark.parametrize("case", CASES)
async def test_node_is_blamed_only_with_proof(case, nursery, autojump_clock):
    address, refuses, previous, expected = CASES[case]
    paths, board, alive = find_paths(), ConditionBoard("desk"), set()
    if previous:
        write_secret(paths.previous_beacon_key, Secret(derive_beacon_key(previous)))
    at = datetime(2026, 1, 1, tzinfo=UTC)
    event_loop = SimpleNamespace(
        now=lambda: SimpleNamespace(at=at),
        diagnostics=SimpleNamespace(count_dropped=lambda _reason: None),
        replica=SimpleNamespace(node_id="desk", membership=SimpleNamespace(is_alive=lambda key, _now: key in alive)),
        network=SimpleNamespace(mismatched_addresses={address} if refuses else set()),
    )
    discovery = Discovery(None, paths, event_loop, None)
    discovery.known_peers.peers = KnownPeers(addresses={"lap": address})
    discovery.rekey(generate_secret())
    discovery._multicast.handle_datagram(encode_beacon(derive_beacon_key(PEER_SECRET), f"b {address}", at.timestamp()))
    watch = partial(contact_monitor.watch_secrets, has_cluster_secret="has none" not in case)
    nursery.start_soon(watch, event_loop, discovery, board)
    await trio.sleep(contact_monitor.ROTATION_SECONDS)
    assert not board.conditions
    await trio.sleep(3)
    assert [(each.kind, each.node_id, each.peer_id) for each in board.conditions] == expected
    alive.add("lap")
    await trio.sleep(2)
    assert not board.conditions
