"""Tailing and rotating log files, locally and on peers."""

import logging
import os
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import ConflictError, UnavailableError
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.rpc.handlers.logs import UNREACHABLE_TIMEOUT_SECONDS, LogFileHandlers
from exo_cli.engine.system.filesystem.log_files import NodeLogFile, read_lines_after, rotated_path
from tests.support.builders import make_node_facts, make_state


def test_rotation_between_reads_loses_no_lines(tmp_path):
    path = tmp_path / "node.log"
    assert read_lines_after(path, None) == ([], None)
    path.write_text("a\nb\nc")
    lines, cursor = read_lines_after(path, None)
    assert lines == ["a", "b"]
    with path.open("a") as file:
        file.write("c\nd")
    path.replace(rotated_path(path))
    path.write_text("e\n")
    lines, cursor = read_lines_after(path, cursor)
    assert lines == ["cc", "d"]
    assert read_lines_after(path, cursor)[0] == ["e"]


def test_reader_that_is_megabytes_behind_a_rotation_loses_no_lines(tmp_path):
    path = tmp_path / "node.log"
    path.touch()
    received, cursor = read_lines_after(path, None)
    written = [f"{index:0999}" for index in range(2500)]
    path.write_text("\n".join(written))
    path.replace(rotated_path(path))
    path.write_text("new\n")
    for _ in range(5):
        lines, cursor = read_lines_after(path, cursor)
        received += lines
    assert received == [*written, "new"]


def test_long_unterminated_line_is_returned(tmp_path):
    path = tmp_path / "node.log"
    path.write_text("x" * 70_000)
    lines, cursor = read_lines_after(path, None)
    assert [len(line) for line in lines] == [70_000]
    assert read_lines_after(path, cursor)[0] == []


def test_foreground_node_also_logs_to_file(tmp_path):
    output = NodeLogFile(tmp_path / "node.log", limit_bytes=200)
    try:
        for number in range(3):
            logging.getLogger("exo").warning("%s%d", "x" * 120, number)
            output.rotate_if_full()
    finally:
        output.close()
    logging.getLogger("exo").warning("after close")
    assert [text.split()[1:3] for text in rotated_path(output.path).read_text().splitlines()] == [
        ["WARNING", "exo:"]
    ] * 2
    assert output.path.read_text().endswith("x2\n")
    assert {file.stat().st_mode & 0o777 for file in (output.path, rotated_path(output.path))} == {0o600}


def test_stderr_is_redirected_to_new_file_after_rotation(tmp_path):
    path = tmp_path / "node.log"
    saved_stderr = os.dup(2)
    try:
        with path.open("w") as file:
            os.dup2(file.fileno(), 2)
        output = NodeLogFile(path, limit_bytes=5)
        os.write(2, b"before\n")
        output.rotate_if_full()
        os.write(2, b"after\n")
        output.close()
    finally:
        os.dup2(saved_stderr, 2)
        os.close(saved_stderr)
    assert (rotated_path(path).read_text(), path.read_text()) == ("before\n", "after\n")


class FakePeer:
    """A peer that returns the responses in order and then repeats the last."""

    def __init__(self, *responses):
        self.responses, self.requests = list(responses), []

    async def request(self, _address, message, _seconds):
        self.requests.append(message.params)
        response = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        if isinstance(response, Exception):
            raise response
        return SimpleNamespace(body=response)


def make_handlers(peer):
    state = make_state(nodes={name: make_node_facts(name, addresses=(f"at_{name}",)) for name in "ab"})
    return LogFileHandlers(
        SimpleNamespace(
            node_id="a",
            state=state,
            request_peer=peer.request,
            replica=SimpleNamespace(is_master=True, membership=FailureDetector()),
        )
    )


def make_response(cursor, *lines):
    return ControlResponse(result={"lines": list(lines), "place": cursor})


async def test_follow_resumes_after_peer_timeout(autojump_clock):
    peer = FakePeer(
        make_response([7, 4], "old", "new"),
        trio.TooSlowError(),
        make_response([7, 8], "newer", 5),
        make_response([7, 8]),
    )
    lines = []

    async def emit(event):
        lines.append(event["text"])

    with trio.move_on_after(10):
        await make_handlers(peer).node_logs({"node_id": "b", "lines": 1, "follow": True}, emit)
    assert lines == ["new", "newer"]
    assert [params.get("place") for params in peer.requests[:4]] == [None, [7, 4], [7, 4], [7, 8]]


@pytest.mark.parametrize("follow", [False, True])
async def test_unreachable_peer_is_named_in_error(autojump_clock, follow):
    peer = FakePeer(*[make_response(None)] * follow, trio.BrokenResourceError())
    start = trio.current_time()
    with pytest.raises(UnavailableError, match="node b"):
        await make_handlers(peer).node_logs({"node_id": "b", "follow": follow}, None)
    assert (trio.current_time() - start > UNREACHABLE_TIMEOUT_SECONDS) is follow


async def test_peer_error_is_propagated():
    peer = FakePeer(ErrorResponse(code="conflict", reason="no", exit_code=11))
    with pytest.raises(ConflictError, match="no"):
        await make_handlers(peer).node_logs({"node_id": "b"}, None)
