"""Which node is blamed when two members do not share a secret."""

from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.protocol.beacon import derive_beacon_key, encode_beacon
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.net.contract import OWN_SECRET_MISSING, PEER_SECRET_MISSING, SECRET_MISMATCH
from exo_cli.engine.node import contact_monitor
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.known_peers import KnownPeers
from exo_cli.engine.system.home.paths import find_paths

LOCAL, REMOTE = "127.0.0.1:2", "192.0.2.1:7101"
PEER_SECRET = generate_secret()
CASES = {
    "never rotated": (LOCAL, SECRET_MISMATCH, None, [("secret_mismatch", "lap", "desk")]),
    "the peer rotated later": (LOCAL, SECRET_MISMATCH, generate_secret(), [("secret_mismatch", "lap", "desk")]),
    "the peer is outdated": (LOCAL, SECRET_MISMATCH, PEER_SECRET, [("locked_out", "lap", "desk")]),
    "the peer has none": (LOCAL, PEER_SECRET_MISSING, None, [("secret_missing", "lap", "desk")]),
    "this node has none": (LOCAL, OWN_SECRET_MISSING, None, [("secret_missing", "desk", "lap")]),
    "this node has none, and the peer is off": (REMOTE, None, None, [("secret_missing", "desk", "lap")]),
    "a cluster on one machine needs none": (LOCAL, None, None, []),
}


@pytest.mark.parametrize("case", CASES)
async def test_node_is_blamed_only_with_proof(case, nursery, autojump_clock):
    address, error, previous, expected = CASES[case]
    paths, board, alive = find_paths(), ConditionBoard("desk"), set()
    if previous:
        write_secret(paths.previous_beacon_key, Secret(derive_beacon_key(previous)))
    at = datetime(2026, 1, 1, tzinfo=UTC)
    event_loop = SimpleNamespace(
        now=lambda: SimpleNamespace(at=at),
        diagnostics=SimpleNamespace(count_dropped=lambda _reason: None),
        replica=SimpleNamespace(node_id="desk", membership=SimpleNamespace(is_alive=lambda key, _now: key in alive)),
        network=SimpleNamespace(secret_errors={address: error} if error else {}),
    )
    discovery = Discovery(None, paths, event_loop)
    discovery.known_peers.peers = KnownPeers(addresses={"lap": address})
    discovery.rekey(generate_secret())
    discovery._multicast.handle_datagram(encode_beacon(derive_beacon_key(PEER_SECRET), f"b {address}", at.timestamp()))
    has_secret = error in {SECRET_MISMATCH, PEER_SECRET_MISSING}
    nursery.start_soon(partial(contact_monitor.watch_secrets, event_loop, discovery, board, has_secret=has_secret))
    await trio.sleep(contact_monitor.ROTATION_SECONDS)
    assert not board.conditions
    await trio.sleep(3)
    assert [(each.kind, each.node_id, each.peer_id) for each in board.conditions] == expected
    alive.add("lap")
    await trio.sleep(2)
    assert not board.conditions
