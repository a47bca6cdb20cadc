"""Reading node and runner logs through another node."""

import pytest


@pytest.mark.long
def test_remote_node_and_runner_logs_are_readable(new_home, script):
    first, second = new_home(), new_home()
    engine = script('repeat 3 token "w{n} "')
    first.start(engine=engine, name="first")
    second.start("--chaos", "delay=1ms", engine=engine, name="second", peer=first)
    tail = first.spawn("node", "logs", "second", "--follow")
    tail.wait_for_output("--chaos delay=1ms is enabled")
    first.exo("place", "smollm2", "--min-nodes", 2, "--strategy", "pipeline").ok()
    runners, local_id = first.exo("runners", "-o", "json").ok().items, first.show()["node_id"]
    remote_runner = next(runner for runner in runners if runner["node_id"] != local_id)
    first.exo("runners", "logs", remote_runner["runner_id"]).ok()
    second.stop()
    with first.fast_forward():
        first.exo("node", "logs", "second").failed(5, "cannot reach node")
    assert "--chaos delay=1ms is enabled" in second.exo("node", "logs").ok().out
