"""An all-reduce over TCP that runs inside a thread pool program, for tensor-parallel decode on CPUs.

MLX's ring passes each all-reduce through several threads and needs 2 (N - 1) hops. This one stays on the calling thread
and needs N - 1, because it gathers every rank's whole buffer.

A *task* is one call of native code, and a *round* is a NumPy array of tasks from `build_tasks`. The thread pool runs
rounds in order, without returning to Python. A failed task stores an errno in the all-reduce's `_status` array.
"""

import errno
import os
import select
import socket
import time
from functools import cache
from typing import NamedTuple

import numpy as np

from exo_kernels.codegen import saturation
from exo_kernels.codegen.jit import (
    Array,
    TaskFunction,
    aligned_zeros,
    buffer_address,
    compile_task,
)
from exo_kernels.graph.elementwise import plan_function
from exo_kernels.runtime.cipher_tasks import NativeCipher
from exo_kernels.runtime.thread_pool import build_tasks

_ERRNO, _WAITED_NANOSECONDS = range(2)  # The fields of `_status`.
_EXCHANGE_IR = f"""
declare i64 @send(i32, ptr, i64, i32)
declare i64 @recv(i32, ptr, i64, i32)
declare i32 @poll(ptr, i64, i32)
declare i32 @sched_yield()
declare i32 @clock_gettime(i32, ptr)
declare ptr @__errno_location()
@{saturation.SYMBOL} = external global i32

define internal i64 @now() {{
  %timespec = alloca [2 x i64]
  call i32 @clock_gettime(i32 {time.CLOCK_MONOTONIC}, ptr %timespec)
  %time = load [2 x i64], ptr %timespec
  %seconds = extractvalue [2 x i64] %time, 0
  %fraction = extractvalue [2 x i64] %time, 1
  %whole = mul i64 %seconds, 1000000000
  %nanoseconds = add i64 %whole, %fraction
  ret i64 %nanoseconds
}}

; Call send or recv on the `left` bytes before `end`, and return how many remain. A failure stores its errno.
define internal i64 @transfer(ptr %call, i32 %flags, i64 %socket, ptr %end, i64 %left, ptr %error) {{
  %is_done = icmp eq i64 %left, 0
  br i1 %is_done, label %unchanged, label %try
try:
  %fd = trunc i64 %socket to i32
  %offset = sub i64 0, %left
  %data = getelementptr i8, ptr %end, i64 %offset
  %count = call i64 %call(i32 %fd, ptr %data, i64 %left, i32 %flags)
  switch i64 %count, label %progress [i64 0, label %fail  i64 -1, label %check]
progress:
  %rest = sub i64 %left, %count
  ret i64 %rest
check:
  %location = call ptr @__errno_location()
  %errno = load i32, ptr %location
  %wide = zext i32 %errno to i64
  switch i32 %errno, label %fail [i32 {errno.EAGAIN}, label %unchanged  i32 {errno.EINTR}, label %unchanged]
fail:
  %code = phi i64 [{errno.ECONNRESET}, %try], [%wide, %check]
  store i64 %code, ptr %error
  br label %unchanged
unchanged:
  ret i64 %left
}}

; Store a little-endian struct pollfd, with the ignored descriptor -1 if no bytes are left.
define internal void @watch(ptr %pollfd, i64 %socket, i64 %events, i64 %left) {{
  %is_done = icmp eq i64 %left, 0
  %active = or i64 %socket, %events
  %value = select i1 %is_done, i64 {(1 << 32) - 1}, i64 %active
  store i64 %value, ptr %pollfd
  ret void
}}

; Send and receive together, since the ranks would deadlock on a buffer that is larger than the socket's.
; Arguments: status, outgoing and incoming socket, end of the source and of the target, size in bytes, and the
; nanoseconds to poll before sleeping. After a failure or an overflow of the KV cache nothing is sent, or the other
; ranks would accept wrong sums.
%Args = type {{ptr, i64, i64, ptr, ptr, i64, i64}}
define void @task(ptr %args_ptr, ptr %scratch) {{
entry:
  %pollfds = alloca [2 x i64]
  %args = load %Args, ptr %args_ptr
  %status = extractvalue %Args %args, 0
  %outgoing = extractvalue %Args %args, 1
  %incoming = extractvalue %Args %args, 2
  %source = extractvalue %Args %args, 3
  %target = extractvalue %Args %args, 4
  %size = extractvalue %Args %args, 5
  %spin_time = extractvalue %Args %args, 6
  %start = call i64 @now()
  %earlier_error = load i64, ptr %status
  %flag = load i32, ptr @{saturation.SYMBOL}
  %has_saturated = zext i32 %flag to i64
  %faults = or i64 %earlier_error, %has_saturated
  %is_intact = icmp eq i64 %faults, 0
  br i1 %is_intact, label %loop, label %skip
skip:
  ret void
loop:
  %to_send = phi i64 [%size, %entry], [%unsent, %spin], [%unsent, %sleep]
  %to_fill = phi i64 [%size, %entry], [%unfilled, %spin], [%unfilled, %sleep]
  %unsent = call i64 @transfer(ptr @send, i32 {socket.MSG_NOSIGNAL}, i64 %outgoing, ptr %source, i64 %to_send,
                               ptr %status)
  %unfilled = call i64 @transfer(ptr @recv, i32 0, i64 %incoming, ptr %target, i64 %to_fill, ptr %status)
  %time = call i64 @now()
  %elapsed = sub i64 %time, %start
  %left = or i64 %unsent, %unfilled
  %is_done = icmp eq i64 %left, 0
  %error = load i64, ptr %status
  %has_failed = icmp ne i64 %error, 0
  %stops = or i1 %is_done, %has_failed
  br i1 %stops, label %end, label %wait
wait:
  %is_short = icmp ult i64 %elapsed, %spin_time
  br i1 %is_short, label %spin, label %sleep
spin:
  call i32 @sched_yield()
  br label %loop
sleep:
  %second = getelementptr i64, ptr %pollfds, i64 1
  call void @watch(ptr %pollfds, i64 %outgoing, i64 {select.POLLOUT << 32}, i64 %unsent)
  call void @watch(ptr %second, i64 %incoming, i64 {select.POLLIN << 32}, i64 %unfilled)
  call i32 @poll(ptr %pollfds, i64 2, i32 -1)
  br label %loop
end:
  %waited = getelementptr i64, ptr %status, i64 1
  atomicrmw add ptr %waited, i64 %elapsed monotonic
  ret void
}}
"""


@cache
def _compile_exchange() -> TaskFunction:
    return compile_task(_EXCHANGE_IR)


class RingLinks(NamedTuple):
    """A rank's non-blocking connections from the previous rank and to the next, and how to use them."""

    rank: int
    size: int
    incoming: socket.socket
    outgoing: socket.socket
    spin_seconds: float
    """How long to poll for a message before sleeping."""
    max_gather_bytes: int
    """The largest vector for which gathering whole vectors beats a ring that sums them in parts."""


class SocketAllReduce:
    """Sums float32 buffers in rank order, so that all ranks get the same bits."""

    def __init__(self, links: RingLinks) -> None:
        """Take ownership of the connections."""
        self._rank = links.rank
        self._n_ranks = links.size
        self._incoming = links.incoming
        self._outgoing = links.outgoing
        self._max_gather_bytes = links.max_gather_bytes
        self._status = np.zeros(2, np.int64)  # The tasks write two fields here: `_ERRNO` and `_WAITED_NANOSECONDS`.
        self._get_scratch = cache(aligned_zeros)  # Allocates one array for each length, and then reuses that array.
        self._spin_nanoseconds = round(1e9 * links.spin_seconds)

    def is_efficient(self, size_bytes: int) -> bool:
        """Return whether to prefer this to MLX's ring, which sends fewer bytes among three or more ranks."""
        return self._n_ranks == 2 or size_bytes <= self._max_gather_bytes

    def plan(self, buffer: Array) -> list[Array]:
        """Return the rounds of tasks that replace the contiguous vector `buffer` with its sum over all ranks."""
        length = buffer.size
        rounded_length = 1 << (length - 1).bit_length()  # A power of two, so that similar lengths share scratch memory.
        scratch = self._get_scratch(self._n_ranks * rounded_length)
        vectors_by_rank = list(scratch[: self._n_ranks * length].reshape(self._n_ranks, -1))
        vectors_by_rank[self._rank] = buffer
        return self._plan_all_gather(vectors_by_rank) + self._plan_sum_into_own_vector(vectors_by_rank)

    def _plan_all_gather(self, vectors_by_rank: list[Array]) -> list[Array]:
        """Return the rounds that pass all vectors around the ring. Each hop forwards the vector that arrived last."""
        rounds = []
        for hop in range(self._n_ranks - 1):
            sent = vectors_by_rank[self._rank - hop]  # A negative index wraps around the ring.
            received = vectors_by_rank[self._rank - hop - 1]
            rounds += self._plan_hop(sent, received)
        return rounds

    def _plan_sum_into_own_vector(self, vectors_by_rank: list[Array]) -> list[Array]:
        """Return the rounds that add the vectors in rank order, and leave the sum in this rank's vector."""
        rounds = []
        total = vectors_by_rank[0]
        for rank, vector in enumerate(vectors_by_rank[1:], start=1):
            if rank == self._rank:  # From here on, accumulate in this rank's vector.
                rounds.append(plan_function("Add", [vector, total], out=vector))
                total = vector
            else:
                rounds.append(plan_function("Add", [total, vector], out=total))
        return rounds

    def _plan_hop(self, source: Array, target: Array) -> list[Array]:
        """Return the rounds that send `source` to the next rank, and fill `target` from the previous rank.

        Both buffers have the same size. This class needs only one round, and the encrypting subclass adds two more.
        """
        outgoing_fd, incoming_fd = self._outgoing.fileno(), self._incoming.fileno()
        size_bytes = source.nbytes
        # The task takes the end of each buffer, and counts down the bytes that remain before that end.
        source_end, target_end = buffer_address(source) + size_bytes, buffer_address(target) + size_bytes
        status = buffer_address(self._status)
        arguments = status, outgoing_fd, incoming_fd, source_end, target_end, size_bytes, self._spin_nanoseconds
        return [build_tasks(_compile_exchange(), *arguments)]

    def finish(self) -> float:
        """Raise OSError if an exchange has failed. Otherwise return the seconds spent waiting, and reset that timer."""
        error, nanoseconds = int(self._status[_ERRNO]), int(self._status[_WAITED_NANOSECONDS])
        if error:
            raise OSError(error, os.strerror(error))
        self._status[_WAITED_NANOSECONDS] = 0
        return nanoseconds / 1e9

    def close(self) -> None:
        self._incoming.close()
        self._outgoing.close()


class SealedAllReduce(SocketAllReduce):
    """An encrypted all-reduce of small vectors. Each message is a ciphertext followed by its authentication tag."""

    def __init__(self, links: RingLinks, sealer: NativeCipher, opener: NativeCipher) -> None:
        super().__init__(links)
        self._sealer = sealer
        self._opener = opener
        max_message_bytes = links.max_gather_bytes + sealer.tag_bytes
        self._send_buffer, self._receive_buffer = np.zeros((2, max_message_bytes), np.uint8)

    def is_efficient(self, size_bytes: int) -> bool:
        return size_bytes <= self._max_gather_bytes

    def _plan_hop(self, source: Array, target: Array) -> list[Array]:
        """Return the rounds that encrypt `source`, exchange ciphertexts, and decrypt into `target`."""
        message_bytes = source.nbytes + self._sealer.tag_bytes
        sent, received = self._send_buffer[:message_bytes], self._receive_buffer[:message_bytes]
        encrypt = self._sealer.plan(self._status, source=source, target=sent, size_bytes=source.nbytes)
        exchange = super()._plan_hop(source=sent, target=received)
        decrypt = self._opener.plan(self._status, source=received, target=target, size_bytes=source.nbytes)
        return [encrypt, *exchange, decrypt]
