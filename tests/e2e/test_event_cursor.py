"""Every kind of follower learns that a partition has replaced its events, on two real nodes."""

import json

import pytest

from exo_cli.api import ConflictError, rpc
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import create_lan
from tests.support.system_requirements import require_programs

pytestmark = [pytest.mark.slow, pytest.mark.system]


def test_deletion_during_a_partition_is_not_lost(homes_root, cache, script):
    require_programs("curl")
    with create_lan(homes_root, "desk", "lap", cache=cache, forks=True) as (desk, lap):
        join_argv = desk.exo("cluster", "init").ok().out.split()
        lap.exo(*join_argv[1:]).ok()
        url = f"http://{lap.address}"
        lap.spawn("serve", "--listen", lap.address)
        wait_until(lambda: lap.shell(f"curl -sf --noproxy '*' {url}/state").code == 0, "the server")
        deleted = desk.place("one", script("echo"), nodes=[desk.show()["node_id"]])
        index = lap.show()["index"]
        assert "does not exist yet" in lap.exo("events", "--after", 9999, "--rewind").ok().err
        ahead = lap.spawn("events", "--follow", "--after", lap.show()["index"] + 1)
        plain = lap.spawn("events", "--follow", "--after", index)
        hook = lap.spawn("events", "--follow", "--after", index, "--rewind", "--exec", "cat")
        http = lap.spawn_shell(f"curl -sN --noproxy '*' {url}/events?after={index}")

        lap.set_connected(False)
        wait_until(lambda: lap.show()["master"] and len(desk.call("state")["item"]["nodes"]) == 1, "two masters")
        desk.delete(deleted)
        placed = lap.place("two", script("echo"))
        for follower in (ahead, plain, hook, http):
            follower.wait_for_output(placed)
        stored = json.loads(lap.exo("events", "--type", "InstanceCreated").ok().out.splitlines()[-1])
        lap.set_connected(True)

        plain.wait().failed(11, "has expired", "exo state")
        assert '"cursor_expired"' in http.wait().out
        hook.wait_for_output(
            f'"InstanceDeleted", "is_implicit": false, "instance_id": "{deleted}", "reason": "requested"'
        )
        assert "were undone" in hook.err
        lap.exo("events", "--after", stored["cursor"], "-o", "json").failed(11, '"cursor_expired"')
        assert "may have been replaced" in lap.exo("events", "--after", stored["index"]).ok().err
        assert " 409" in lap.shell(f"curl -si --noproxy '*' {url}/events?cursor={stored['cursor']}").out
        with lap.client() as client:
            with pytest.raises(ConflictError):
                list(client.stream(rpc.events(cursor=stored["cursor"])))
            desk.exo("events", "--after", client.call(rpc.state())["cursor"]).ok()
