"""`--transport` from the command line to the ranks' sockets."""

import sys

import psutil
import pytest

from exo_cli.engine.net.addresses import peer_requires_tls
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_split_model_answers_alike_on_every_transport(new_home, tmp_path):
    model, home, peer = write_tiny_model(tmp_path / "tiny", "llama"), new_home(), new_home()
    home.start()
    peer.start(peer=home)
    split = ("place", model, "--min-nodes", 2)
    assert "are encrypted" in home.exo(*split, "--dry-run").ok().err
    assert "are unencrypted" in home.exo(*split, "--transport", "tcp", "--dry-run").ok().err

    answers = []
    # With TCP, CPU ranks add the all-reduce connection to the two of MLX's ring.
    for strategy, transport, n_sockets in (
        ("pipeline", (), 3),
        ("tensor", (), 1),
        ("tensor", ("--transport", "tcp"), 3),
    ):
        item = home.exo(*split, "--strategy", strategy, *transport, "-o", "json").ok().item
        assert item["encrypted"] is (not transport)
        [runner] = home.runner_processes()
        connections = runner.net_connections("tcp")
        listening = [each.laddr for each in connections if each.status == psutil.CONN_LISTEN]
        assert [peer_requires_tls(*address, 30) for address in listening] == [True] * (strategy == "pipeline")
        assert len(connections) == n_sockets or sys.platform != "linux"
        answers.append(home.exo("chat", "-m", model, "--temperature", 0, "--max-tokens", 12, "hello").ok().out)
        home.exo("delete", item["instance_id"]).ok()
    assert answers[0] == answers[1] == answers[2] != "\n"


@pytest.mark.gpu_path
def test_tensor_split_on_gpus_is_encrypted_by_default(new_home, tmp_path):
    model, home, peer = write_tiny_model(tmp_path / "tiny", "llama"), new_home(), new_home()
    home.start()
    peer.start(peer=home)
    answers = []
    for transport, n_sockets in (((), 1), (("--transport", "tcp"), 2)):
        item = home.exo("place", model, "--min-nodes", 2, "--strategy", "tensor", *transport, "-o", "json").ok().item
        [runner] = home.runner_processes()
        assert (item["encrypted"], len(runner.net_connections("tcp"))) == (not transport, n_sockets)
        answers.append(home.exo("chat", "-m", model, "--temperature", 0, "--max-tokens", 12, "hello").ok().out)
        home.clear()
    assert answers[0] == answers[1] != "\n"
