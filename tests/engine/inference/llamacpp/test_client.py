"""Streams that are read in bursts."""

import queue
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from exo_cli.engine.inference.llamacpp import client as client_module
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reads in bursts")
def test_bursts_delay_neither_the_first_token_nor_the_end(monkeypatch):
    monkeypatch.setattr(client_module, "_BURST_SECONDS", 1e6)
    monkeypatch.setattr(client_module, "_MAX_LAG_FRACTION", 1e12)
    events = queue.SimpleQueue()
    with closing(SocketFolder()) as folder, socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor() as pool:
        listener.bind(str(folder.socket_path))
        listener.listen()
        client = client_module.ServerClient(folder.socket_path)
        client.reads_in_bursts = True
        stream = pool.submit(client.stream, "/", {}, lambda event: events.put(event) or "stop" in event)
        with listener.accept()[0] as server:
            server.sendall(b'HTTP/1.1 200 OK\r\n\r\ndata: {"prompt_progress": 1}\n\n')
            assert events.get(timeout=60) == {"prompt_progress": 1}
            server.sendall(b'data: {"token": 0}\n\n')
            assert events.get(timeout=60) == {"token": 0}
            with pytest.raises(queue.Empty):  # noqa: PT012
                for _ in range(1000):  # A token is held back unless it arrives before the client begins to wait.
                    time.sleep(0.01)
                    server.sendall(b'data: {"token": 1}\n\n')
                    events.get(timeout=0.05)
            server.sendall(b'data: {"stop": true}\n\n')
            server.shutdown(socket.SHUT_WR)
            stream.result(timeout=60)
    assert [events.get_nowait(), events.get_nowait()] == [{"token": 1}, {"stop": True}]
