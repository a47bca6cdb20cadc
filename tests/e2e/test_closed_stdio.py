"""Nodes and chats started with closed standard streams."""

import pytest


@pytest.mark.long
@pytest.mark.parametrize("closed_fds", ["1", "012"])
def test_node_runs_with_closed_stdio(new_home, closed_fds):
    home = new_home()
    redirections = " ".join(f"{fd}>&-" for fd in closed_fds)
    home.shell(
        f"exo node start --listen {home.address} {redirections} &\n"
        "until exo node show; do kill -0 $! || exit 9; sleep 0.1; done >/dev/null 2>&1\n"
        "exo node stop && wait $!"
    ).ok()


@pytest.mark.long
def test_chat_with_closed_stdout_fails_without_affecting_node(new_home, script):
    home = new_home()
    home.start(engine=script("echo"))
    home.exo("place", "m").ok()
    home.shell("exo chat hi >&-").failed(1, "error: cannot write output", "hint: exo chat hi > output.txt")
    assert home.exo("chat", "still up").ok().out == "still up\n"
