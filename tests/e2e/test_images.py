"""Image requests end to end: streaming, privacy, cancellation and failures."""

import json
import socket

import pytest

from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long

FINAL_IMAGE, PARTIAL_IMAGE = "UElDVFVSRQ==", "U0tFVENI"
CHAT = {"messages": [{"role": "user", "content": "SECRET words"}]}
IMAGE = {"prompt": "SECRET words", "n": 2}
EDIT = IMAGE | {"image": "R0lWRU4="}


class RawConnection:
    """A multiplexed control connection that records every frame it receives."""

    def __init__(self, home):
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(60)
        self._socket.connect(str(home.paths.control_socket))
        self._lines = self._socket.makefile("rb")
        self.frames = []

    def send_request(self, request_id, method, **params):
        self._socket.sendall(json.dumps({"id": request_id, "method": method, "params": params}).encode() + b"\n")

    def wait_for_frame(self, predicate):
        """Read until a frame matches `predicate`, and return that frame."""
        while not (matches := [frame for frame in self.frames if predicate(frame)]):
            self.frames.append(json.loads(self._lines.readline()))
        return matches[0]

    def wait_for_event(self, request_id, kind):
        self.wait_for_frame(lambda frame: frame.get("id") == request_id and frame.get("event", {}).get("type") == kind)

    def get_final_frames(self, request_id):
        """Return a request's result and error frames. A finished request has exactly one."""
        return [frame for frame in self.frames if frame.get("id") == request_id and frame.keys() & {"result", "error"}]

    def wait_for_final_frame(self, request_id):
        return self.wait_for_frame(lambda frame: frame in self.get_final_frames(request_id))

    def close(self):
        self._lines.close()
        self._socket.close()


@pytest.fixture(scope="module")
def home(new_home):
    home = new_home()
    home.start()
    return home


@pytest.fixture
def connection(home):
    connection = RawConnection(home)
    yield connection
    connection.close()
    home.clear()


def test_images_stream_in_order_and_are_not_persisted(home, connection, script):
    home.place("m", script(f"partial {PARTIAL_IMAGE}", f"image {FINAL_IMAGE}", "echo", "token never"))
    with home.client() as client:
        stream, received = client.stream("image", model="m", seed=7, size="512x512", **EDIT), []
        try:
            while True:
                received.append(next(stream))
        except StopIteration as end:
            item = end.value["item"]
    assert [event["type"] for event in received] == ["started", "image", "image", "image"]
    assert [(event["sequence"], event["number"], event["data"], event["partial"]) for event in received[1:]] == [
        (0, 0, PARTIAL_IMAGE, True),
        (1, 0, FINAL_IMAGE, False),
        (2, 1, EDIT["image"], False),
    ]
    assert (item["finish_reason"], item["seed"], item["model"]) == ("stop", 7, "m")
    wait_until(lambda: read_final_statuses(home, 1) == ["Complete"], "the task to be logged")
    assert [event["task"]["type"] for event in home.events("TaskCreated")] == ["ImageEdits"]
    for secret in (b"SECRET", FINAL_IMAGE.encode(), EDIT["image"].encode()):
        assert home.find_files_containing(secret) == []


def test_delete_terminates_only_streams_of_deleted_instance_exactly_once(home, connection, script):
    """Covers upstream exo's three stream types: text, image generation and image edits."""
    blocking_script = script("token one", f"image {FINAL_IMAGE}", "block")
    doomed, other = home.place("doomed", blocking_script), home.place("other", blocking_script)
    requests = {1: ("image", IMAGE), 2: ("image", EDIT), 3: ("chat", CHAT)}
    for request_id, (method, params) in requests.items():
        connection.send_request(request_id, method, model="doomed", **params)
        connection.send_request(10 + request_id, method, model="other", **params)
        # The first request has produced an image; the others are queued behind it.
        connection.wait_for_event(request_id, "image" if request_id == 1 else "started")
        connection.wait_for_event(10 + request_id, "started")
    home.call("delete", instance_id=doomed)
    for request_id in requests:
        error = connection.wait_for_final_frame(request_id)["error"]
        assert (error["code"], error["message"]) == ("instance_deleted", f"instance {doomed} was deleted")
    assert home.call("status")["item"]["open_streams"] == 3
    assert not any(connection.get_final_frames(10 + request_id) for request_id in requests)
    home.call("delete", instance_id=other)
    for request_id in requests:
        assert connection.wait_for_final_frame(10 + request_id)["error"]["message"] == f"instance {other} was deleted"
    connection.send_request(99, "status")
    connection.wait_for_final_frame(99)
    assert [len(connection.get_final_frames(request_id)) for request_id in (1, 2, 3, 11, 12, 13)] == [1] * 6
    wait_until(lambda: read_final_statuses(home, 6) == ["Cancelled"] * 6, "six cancelled tasks in the log")


def test_killed_runner_fails_image_request_and_restarts(home, connection, script):
    home.place("m", script(f"image {FINAL_IMAGE}", "block"))
    [process] = home.runner_processes()
    connection.send_request(1, "image", **IMAGE)
    connection.wait_for_event(1, "image")
    process.kill()
    error = connection.wait_for_final_frame(1)["error"]
    assert error["code"] == "runner_failed"
    assert "signal 9 (SIGKILL)" in error["message"]
    wait_until(lambda: "signal 9" in (home.runners()[0]["last_error"] or ""), "the reason in the state")
    # The next request waits for the restarted runner.
    connection.send_request(2, "image", **IMAGE | {"n": 1})
    assert connection.wait_for_final_frame(2)["result"]["item"]["finish_reason"] == "stop"
    assert len(connection.get_final_frames(1)) == 1


def test_disconnect_cancels_image_request(home, connection, script):
    home.place("m", script(f"image {FINAL_IMAGE}", "block"))
    other_connection = RawConnection(home)
    other_connection.send_request(1, "image", **IMAGE)
    other_connection.wait_for_event(1, "image")
    other_connection.close()
    home.wait_idle()
    # The runner is free again.
    connection.send_request(1, "image", **IMAGE | {"n": 1})
    connection.wait_for_final_frame(1)
    wait_until(lambda: read_final_statuses(home, 2) == ["Cancelled", "Complete"], "both tasks in the log")


def read_final_statuses(home, count):
    """Return the final statuses of the last `count` logged tasks."""
    statuses = [event["task_status"] for event in home.events("TaskStatusUpdated")]
    return [status for status in statuses if status != "Running"][-count:]


@pytest.mark.parametrize(
    ("params", "code", "message"),
    [
        ({"prompt": "a cat"}, "no_image_engine", "no image engine on this cluster"),
        ({"prompt": "a cat", "image": "a dog"}, "usage", "image must be valid base64"),
        ({"prompt": "a cat", "n": 11}, "usage", "n: input should be less than or equal to 10"),
        ({}, "usage", "prompt: field required"),
    ],
)
@pytest.mark.sweep(2)
def test_invalid_image_request_is_rejected_immediately(connection, params, code, message):
    connection.send_request(1, "image", **params)
    error = connection.wait_for_final_frame(1)["error"]
    assert (error["code"], error["message"]) == (code, message)
    assert len(connection.frames) == 2, "only the hello and error frames"
