"""What nodes and runners have printed: read while it grows and is rotated, here and on other nodes."""

import logging
import os
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.errors import ConflictError, UnavailableError
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.rpc.handlers.logs import UNREACHABLE_TIMEOUT_SECONDS, LogFileHandlers
from exo_cli.engine.system.log_files import NodeLogFile, read_lines_after, rotated_path
from tests.support.builders import a_node, a_state


def test_a_file_that_is_rotated_between_two_looks_loses_nothing(tmp_path):
    path = tmp_path / "node.log"
    assert read_lines_after(path, None) == ([], None)
    path.write_text("a\nb\nc")
    lines, place = read_lines_after(path, None)
    assert lines == ["a", "b"]
    with path.open("a") as file:
        file.write("c\nd")
    path.replace(rotated_path(path))
    path.write_text("e\n")
    lines, place = read_lines_after(path, place)
    assert lines == ["cc", "d"]
    assert read_lines_after(path, place)[0] == ["e"]


def test_a_line_without_an_end_is_held_back_only_so_long(tmp_path):
    path = tmp_path / "node.log"
    path.write_text("x" * 70_000)
    lines, place = read_lines_after(path, None)
    assert [len(line) for line in lines] == [70_000]
    assert read_lines_after(path, place)[0] == []


def test_a_node_in_a_terminal_logs_into_its_file_too(tmp_path):
    output = NodeLogFile(tmp_path / "node.log", limit_bytes=200)
    try:
        for number in range(3):
            logging.getLogger("exo").warning("%s%d", "x" * 120, number)
            output.rotate_if_full()
    finally:
        output.close()
    logging.getLogger("exo").warning("unheard")
    assert [text.split()[1:3] for text in rotated_path(output.path).read_text().splitlines()] == [
        ["WARNING", "exo:"]
    ] * 2
    assert output.path.read_text().endswith("x2\n")


def test_what_the_process_prints_goes_on_in_the_new_file(tmp_path):
    path = tmp_path / "node.log"
    kept = os.dup(2)
    try:
        with path.open("w") as file:
            os.dup2(file.fileno(), 2)
        output = NodeLogFile(path, limit_bytes=5)
        os.write(2, b"before\n")
        output.rotate_if_full()
        os.write(2, b"after\n")
        output.close()
    finally:
        os.dup2(kept, 2)
        os.close(kept)
    assert (rotated_path(path).read_text(), path.read_text()) == ("before\n", "after\n")


class Other:
    """Another node's socket: gives these answers one after another."""

    def __init__(self, *answers):
        self.answers, self.asked = list(answers), []

    async def request(self, _address, message, _seconds):
        self.asked.append(message.params)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return SimpleNamespace(body=answer)


def logs_of(other):
    state = a_state(nodes={name: a_node(name, addresses=(f"at_{name}",)) for name in "ab"})
    return LogFileHandlers(
        SimpleNamespace(
            node_id="a", state=state, request_peer=other.request, replica=SimpleNamespace(membership=FailureDetector())
        )
    )


def told(place, *lines):
    return ControlResponse(result={"lines": list(lines), "place": place})


async def test_another_node_that_is_away_for_a_moment_is_followed_on(autojump_clock):
    other = Other(told([7, 4], "old", "new"), trio.TooSlowError(), told([7, 8], "newer", 5), told([7, 8]))
    heard = []

    async def tell(event):
        heard.append(event["text"])

    with trio.move_on_after(10):
        await logs_of(other).node_logs({"node_id": "b", "lines": 1, "follow": True}, tell)
    assert heard == ["new", "newer"]
    assert [each.get("place") for each in other.asked[:4]] == [None, [7, 4], [7, 4], [7, 8]]


@pytest.mark.parametrize("follow", [False, True])
async def test_another_node_that_is_gone_is_named(autojump_clock, follow):
    other = Other(*[told(None)] * follow, trio.BrokenResourceError())
    began = trio.current_time()
    with pytest.raises(UnavailableError, match="node b"):
        await logs_of(other).node_logs({"node_id": "b", "follow": follow}, None)
    assert (trio.current_time() - began > UNREACHABLE_TIMEOUT_SECONDS) is follow


async def test_what_another_node_refuses_is_said():
    other = Other(ErrorResponse(code="conflict", reason="no", exit_code=11))
    with pytest.raises(ConflictError, match="no"):
        await logs_of(other).node_logs({"node_id": "b"}, None)
