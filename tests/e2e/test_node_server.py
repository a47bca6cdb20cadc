"""`exo node start --serve`: the HTTP server that a node remembers and supervises."""

import socket

import psutil
import pytest

from tests.e2e.cluster import is_alive, wait_until
from tests.e2e.http_server import get_tags, wait_for_server


@pytest.mark.long
def test_node_runs_its_server(new_home, script):
    home = new_home()
    home.start("--serve", 0, engine=script("echo"))
    server = wait_for_server(home)
    assert get_tags(server["url"])[0] == 200
    process = psutil.Process(server["pid"])
    home.stop()
    assert not is_alive(process)


@pytest.mark.slow
def test_server_outlives_a_taken_port_and_a_kill_but_not_its_node(new_home, script):
    home = new_home()
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        home.start("--serve", port, engine=script("echo"))
        [fault] = wait_until(
            lambda: [each for each in home.call("status")["item"]["faults"] if each["fatal"]], "the fault"
        )
    assert "in use" in fault["what"]
    assert fault["remedy"] == f"exo node restart --serve {port + 1}"

    with home.fast_forward():
        first = wait_for_server(home)
    assert first["url"] == f"http://127.0.0.1:{port}"
    psutil.Process(first["pid"]).kill()
    with home.fast_forward():
        second = wait_for_server(home, first["pid"])
    assert get_tags(second["url"])[0] == 200
    assert second["url"] in home.exo("status", "--wait", 60).ok().out

    server = psutil.Process(second["pid"])
    home.kill()
    wait_until(lambda: not is_alive(server), "the server to exit with its node")


@pytest.mark.slow
def test_server_is_remembered_with_its_keys_until_it_is_turned_off(new_home, script, tmp_path):
    home, keys = new_home(), tmp_path / "keys"
    keys.write_text("guest:visitor\nsecret\n")
    keys.chmod(0o600)
    home.start("--serve", 0, "--api-key-file", keys, engine=script("echo"))
    url = wait_for_server(home)["url"]
    assert (get_tags(url)[0], get_tags(url, "secret")[0]) == (401, 200)
    script_text = home.exo("launch", "claude", "-m", "coder", "--print").ok().out
    assert f"ANTHROPIC_BASE_URL={url}\n" in script_text
    assert "ANTHROPIC_AUTH_TOKEN=secret\n" in script_text

    assert f"serving {url}" in home.exo("node", "restart", "--serve", url.rpartition(":")[2]).ok().err
    home.stop()
    home.node = home.spawn("node", "start")
    assert wait_for_server(home)["url"] == url
    assert get_tags(url)[0] == 401

    keys.unlink()
    assert "cannot read API key file" in home.exo("node", "restart").ok().err
    assert "url" not in home.show()["server"], "without its keys, the server must not run at all"
    home.exo("node", "restart", "--serve", "off").ok()
    assert "server" not in home.show()
    home.exo("status", "--wait", 60).ok()


@pytest.mark.slow
def test_server_that_cannot_start_is_refused_and_changes_nothing(new_home, script, tmp_path):
    home, start = new_home(), ("node", "start", "--detach", "--serve")
    (tmp_path / "hypercorn.py").write_text("raise ModuleNotFoundError(name='hypercorn')")
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        home.exo(*start, port).failed(11, "in use", f"--serve {port + 1}")
        home.exo(*start, "http://0.0.0.0:0").failed(2, "API keys", "--serve http://0.0.0.0:0 --api-key-file FILE")
        home.exo(*start, 0, "--api-key-file", "").failed(2, "--api-key-file is empty")
        home.exo(*start, "yes").failed(2, "expected PORT, https://HOST:PORT, http://HOST:PORT or off")
        home.exo(*start, 0, PYTHONPATH=str(tmp_path)).failed(1, "--serve requires hypercorn", "[serve]")
        assert home.show() is None
        assert not (home.paths.data / "options.json").exists()

        before = home.start(engine=script("echo"))
        home.exo("node", "restart", "--serve", port).failed(11, f"exo node restart --serve {port + 1}")
    assert home.show()["options"] == before["options"]


@pytest.mark.slow
def test_frozen_server_and_taken_port_are_conditions_and_incidents(new_home, script):
    desk, lap, engine = new_home(), new_home(), script("echo")

    def list_faults(home):
        return [each["what"] for each in home.call("status")["item"]["faults"] if each.get("kind") == "server_down"]

    desk.start(engine=engine, name="desk")
    with socket.create_server(("127.0.0.1", 0)) as other:
        lap.start("--serve", other.getsockname()[1], engine=engine, name="lap", peer=desk)
        [fault] = wait_until(lambda: list_faults(desk), "the condition")
        assert "HTTP server of lap" in fault
        assert "in use" in fault
        assert len(list_faults(lap)) == 1
        lap.exo("status", "--check").failed(7)
    first = wait_for_server(lap)
    desk.place("m", engine, nodes=["lap"])
    desk.exo("status", "--wait", 60).ok()

    lap.children()
    psutil.Process(first["pid"]).suspend()
    assert "does not answer" in wait_until(lambda: list_faults(desk), "the condition")[0]
    for home in (desk, lap):
        home.exo("status", "--check").failed(8)
    assert get_tags(wait_for_server(lap, first["pid"])["url"])[0] == 200
    desk.exo("status", "--wait", 60).ok()
    wait_until(lambda: len(desk.events("ConditionCleared")) >= 2, "the log")
    replay = desk.exo("replay").ok().out
    print(replay)
    assert "HTTP server of lap" in replay
