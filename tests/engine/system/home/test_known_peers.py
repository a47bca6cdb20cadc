"""Reading and writing the known peers file."""

import pytest

from exo_cli.engine.core.errors import BadDataError
from exo_cli.engine.system.home.known_peers import KnownPeers, read_peers, write_peers


def test_peers_round_trip_in_order(tmp_path):
    file, peers = (
        tmp_path / "peers",
        KnownPeers(cluster_id="c-1", addresses={"n-b": "10.0.0.2:7101", "n-a": "[::1]:7101"}),
    )
    assert read_peers(file) == KnownPeers()
    write_peers(file, peers)
    assert read_peers(file) == peers
    assert list(read_peers(file).addresses) == ["n-b", "n-a"], "the master stays first"
    assert [path.name for path in tmp_path.iterdir()] == ["peers"]


@pytest.mark.parametrize("content", [b"", b"{", b"\xff\x00", b'{"addresses": [1]}', b"[" * 100_000])
def test_corrupt_peers_file_is_rejected(tmp_path, content):
    file = tmp_path / "peers"
    file.write_bytes(content)
    with pytest.raises(BadDataError, match="is not a valid peers file"):
        read_peers(file)
