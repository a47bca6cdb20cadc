"""A small client for llama.cpp's RPC protocol, and stand-ins for the two programs of a build that has RPC.

The fake RPC server stores tensors but computes nothing. The fake llama-server sends it the model file, reads that back,
keeps the connection, and becomes a real llama-server that runs the whole model itself. Both run this file as a script.
"""

import argparse
import ctypes
import os
import shlex
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

ALLOC_BUFFER, BUFFER_GET_BASE, SET_TENSOR, GET_TENSOR, HELLO, DEVICE_COUNT = 0, 3, 6, 8, 14, 15
GRAPH_COMPUTE = 10
_REQUEST, _SIZE, _PAIR = struct.Struct("<BQ"), struct.Struct("<Q"), struct.Struct("<QQ")
_TENSOR = struct.Struct("<QIQ4I4I168xQ68x")  # ID, type, buffer, shape, strides and data
_INT8, _CAPS_BYTES, _FAKE_VERSION = 24, 24, 4
HELLO_REQUEST = _REQUEST.pack(HELLO, _CAPS_BYTES) + bytes(_CAPS_BYTES)


def _read(connection, size):
    data = bytearray()
    while len(data) < size:
        if not (chunk := connection.recv(size - len(data))):
            raise ConnectionError("closed")
        data += chunk
    return bytes(data)


class RpcConnection:
    """A connection that has completed the handshake."""

    def __init__(self, connection):
        self.socket = connection
        self.version = self.call(HELLO, bytes(_CAPS_BYTES))[0]

    def send(self, command, body=b""):
        self.socket.sendall(_REQUEST.pack(command, len(body)) + body)

    def call(self, command, body=b""):
        self.send(command, body)
        return _read(self.socket, *_SIZE.unpack(_read(self.socket, _SIZE.size)))

    def count_devices(self):
        return int.from_bytes(self.call(DEVICE_COUNT), "little")

    def echo(self, data):
        """Store bytes in a tensor on the first device, and return what the server reads back."""
        size = len(data)
        buffer, _ = _PAIR.unpack(self.call(ALLOC_BUFFER, struct.pack("<IQ", 0, size)))
        [base] = _SIZE.unpack(self.call(BUFFER_GET_BASE, _SIZE.pack(buffer)))
        tensor = _TENSOR.pack(1, _INT8, buffer, size, 1, 1, 1, 1, size, size, size, base)
        cache_flag = b"\0" if self.version > _FAKE_VERSION else b""
        self.send(SET_TENSOR, tensor + cache_flag + _SIZE.pack(0) + data)
        return self.call(GET_TENSOR, tensor + _PAIR.pack(0, size))


def write_build(folder, llama_server="/bin/false", version="version: 1.2.0 (build 13520, commit 3c585b3)"):
    """Write both programs into a folder, and return the path of its llama-server."""
    folder.mkdir(parents=True, exist_ok=True)
    script = shlex.join([sys.executable, "-I", "-S", __file__])
    real = shlex.quote(str(llama_server))
    programs = {
        "rpc-server": f'exec {script} serve "$@"',
        "llama-server": f'case "$1" in --version) echo "{version}" >&2;; --help) echo --rpc; exec {real} "$@";;\n'
        f'*) exec {script} load {real} "$@";; esac',
    }
    for name, text in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)
    return folder / "llama-server"


def write_dated_program(folder, build):
    """Write a llama-server that only prints a version."""
    program = folder / "llama-server"
    program.write_text(f'#!/bin/sh\necho "version: 1.0.0 (build {build}, commit f5e6915)"\n')
    program.chmod(0o755)
    return program


def _serve(argv):
    parser = argparse.ArgumentParser()
    for option in ("--host", "--port", "--threads", "--device"):
        parser.add_argument(option, required=True)
    args = parser.parse_args(argv)
    if unknown := [name for name in args.device.split(",") if name != "CPU"]:
        sys.exit(f"error: unknown device: {unknown[0]}")
    descriptor = ctypes.CDLL(None).socket(socket.AF_INET, socket.SOCK_STREAM, 0)  # Python would add SOCK_CLOEXEC.
    with socket.socket(socket.AF_INET, fileno=descriptor) as listener:
        listener.bind((args.host, int(args.port)))
        listener.listen(1)
        while True:
            with listener.accept()[0] as connection, suppress(ConnectionError):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                _serve_client(connection, n_devices=len(args.device.split(",")))


def _serve_client(connection, n_devices):
    tensors, next_buffer, is_greeted = {}, 1, False
    while True:
        command, size = _REQUEST.unpack(_read(connection, _REQUEST.size))
        body = _read(connection, size)
        if (command == HELLO) == is_greeted:
            return
        if command == SET_TENSOR:
            tensors[body[: _TENSOR.size]] = body[_TENSOR.size + _SIZE.size :]
            continue
        if command == GRAPH_COMPUTE:
            continue
        if command == HELLO:
            reply, is_greeted = bytes([_FAKE_VERSION, 0, 0, 0]) + bytes(_CAPS_BYTES), True
        elif command == DEVICE_COUNT:
            reply = n_devices.to_bytes(4, "little")
        elif command == ALLOC_BUFFER:
            next_buffer += 1
            reply = _SIZE.pack(next_buffer) + body[4:]
        elif command == BUFFER_GET_BASE:
            reply = _SIZE.pack(os.getpid() << 12)
        elif command == GET_TENSOR:
            reply = tensors[body[: _TENSOR.size]]
        else:
            return
        connection.sendall(_SIZE.pack(len(reply)) + reply)


def _load(program, *argv):
    """Like llama-server, connect once to count a server's devices, and again for the weights."""
    if "--rpc" not in argv:
        os.execv(program, [program, *argv])
    split_options = ("--rpc", "--device", "--gpu-layers", "--tensor-split", "--override-tensor", "--model")
    values = {option: argv[argv.index(option) + 1] for option in split_options if option in argv}
    weights, n_devices = Path(values["--model"]).read_bytes(), 0
    for endpoint in values["--rpc"].split(","):
        host, port = endpoint.split(":")
        with socket.create_connection((host, int(port))) as first:
            n_devices += RpcConnection(first).count_devices()
        kept = socket.create_connection((host, int(port)))
        assert RpcConnection(kept).echo(weights) == weights
        os.set_inheritable(kept.detach(), True)
    assert values["--device"] == ",".join(f"RPC{index}" for index in range(n_devices))
    others = [word for index, word in enumerate(argv) if not {*argv[max(0, index - 1) : index + 1]} & {*values}]
    os.execv(program, [program, "--model", values["--model"], "--device", "none", *others])


if __name__ == "__main__":
    _serve(sys.argv[2:]) if sys.argv[1] == "serve" else _load(*sys.argv[2:])
