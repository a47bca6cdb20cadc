"""Another user who sends llama.cpp's RPC hello to every listening socket of a test's network namespace.

Run as a script by root. When stdin closes, it prints the addresses that it tried and those that answered, as JSON.
"""

import json
import os
import select
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

HELLO, REPLY_HEADER = struct.pack("<BQ24x", 14, 24), struct.pack("<Q", 28)
NOBODY = 65534
_TCP_LISTEN, _UNIX_LISTEN = "0A", "00010000"


def list_listeners():
    tcp, unix = (
        [line.split() for line in Path("/proc/net", name).read_text().splitlines()] for name in ("tcp", "unix")
    )
    ports = [("127.0.0.1", int(row[1].split(":")[1], 16)) for row in tcp if row[3] == _TCP_LISTEN]
    return ports + [row[7].replace("@", "\0", 1) for row in unix if row[3] == _UNIX_LISTEN and len(row) > 7]


def main():
    """Keep one connection to each listener, in its backlog if need be, and renew it as soon as it ends."""
    assert Path("/proc/self/ns/net").readlink() != Path(f"/proc/{os.getppid()}/ns/net").readlink()
    socket.getaddrinfo("127.0.0.1", 0)  # It imports a codec, which the other user may be unable to read.
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    tried, answered, waiting = set(), set(), {}
    while sys.stdin not in (readable := select.select([sys.stdin, *waiting], [], [], 0.005)[0]):
        for connection in readable:
            address = waiting.pop(connection)
            with connection, suppress(OSError):
                if connection.recv(8) == REPLY_HEADER:
                    answered.add(address)
        if readable:
            continue
        for address in set(list_listeners()) - set(waiting.values()):
            tried.add(address)
            connection = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
            connection.settimeout(0.1)
            try:
                connection.connect(address)
                connection.sendall(HELLO)
                waiting[connection] = address
            except OSError:
                connection.close()
    print(json.dumps({"tried": list(tried), "answered": list(answered)}))


if __name__ == "__main__":
    main()
