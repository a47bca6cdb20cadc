"""Forward frames between two new TAP devices after a delay, for kernels without netem. Usage: SECONDS TAP TAP."""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000


def open_tap(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return fd


def forward(seconds: float, left: int, right: int) -> None:
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    queue = deque()
    while True:
        timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for fd in select.select((left, right), (), (), timeout)[0]:
            queue.append((time.monotonic() + seconds, right if fd == left else left, os.read(fd, 65536)))
        while queue and queue[0][0] <= time.monotonic():
            with suppress(OSError):  # the device is not up yet
                os.write(*queue.popleft()[1:])


if __name__ == "__main__":
    forward(float(sys.argv[1]), *map(open_tap, sys.argv[2:]))
