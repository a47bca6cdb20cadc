"""Strangers: a node parts from them also when they have taken all the files that it may open."""

import os
import resource
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from exo_cli.engine.net.transport import HANDSHAKE_TIMEOUT_SECONDS, HandshakeReaper


@contextmanager
def no_file_left(above: int) -> Iterator[None]:
    """This process may open no more; every number up to one above is taken."""
    taken = [os.dup(0)]
    while taken[-1] < above:
        taken.append(os.dup(0))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (taken[-1] + 1, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            os.dup(0)
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for each in taken:
            os.close(each)


def test_who_takes_all_files_is_parted_from_too() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as caller,
        listener.accept()[0] as accepted,
        no_file_left(accepted.fileno()),
    ):
        strangers = HandshakeReaper([listener.getsockname()[1]])
        assert strangers.reap((), 0.0) == 0
        assert strangers.reap((), HANDSHAKE_TIMEOUT_SECONDS) == 1
        assert caller.recv(1) == b""
