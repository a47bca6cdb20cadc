"""Path probes and TCP counters on loopback. `tests/faults` has the faults, which need network namespaces."""

import socket
import sys

import pytest

from exo_cli.engine.net.path_probe import probe_path
from exo_cli.engine.net.tcp_stats import read_tcp_counters


def test_kernel_answers_for_a_process_that_never_accepts():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sample = probe_path(*listener.getsockname(), handshakes=3)
    assert (sample.lost, sample.is_delivered, sample.segment_bytes > 1400) == (0, True, True)
    assert sample.bytes_per_second > 0


def test_closed_port_is_named():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        host, port = listener.getsockname()
    assert probe_path(host, port).error == f"connection refused ({host}:{port})"


@pytest.mark.skipif(sys.platform != "linux", reason="needs sock_diag")
def test_counters_show_a_backlog():
    host = "127.0.0.77"
    with socket.create_server((host, 0)) as listener, socket.create_connection(listener.getsockname()) as sender:
        sender.setblocking(False)
        sent_bytes = sender.send(bytes(32 << 20))
        [counters] = read_tcp_counters([host])[host].values()
    assert 0 < counters.acked_bytes < counters.acked_bytes + counters.unsent_bytes <= sent_bytes + 1  # and the SYN
    assert counters.segments > 0
