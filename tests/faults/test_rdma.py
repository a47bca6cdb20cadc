"""`--transport rdma` on two real nodes. The macOS tools are fixtures, and MLX's TCP ring stands in for jaccl."""

import json

import pytest

from exo_cli.engine.core.errors import ExitCode
from tests.e2e.cluster import wait_until
from tests.support.fake_macs import tool_outputs
from tests.support.ports import free_port
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SITE_CUSTOMIZE = """
import json, os, platform, sys
from pathlib import Path

here = Path(__file__).parent
if "exo_cli.engine.runner.child" in sys.orig_argv:
    import mlx.core as mx

    def init(backend, strict, ring_init=mx.distributed.init):
        devices = json.loads(Path(os.environ["MLX_IBV_DEVICES"]).read_text())
        (here / "launch.json").write_text(json.dumps([backend, os.environ["MLX_JACCL_COORDINATOR"], devices]))
        os.environ["MLX_HOSTFILE"] = str(here.parent / "hosts.json")
        return ring_init(backend="ring", strict=strict)

    mx.distributed.init = init
elif {"start", "doctor"} & {*sys.orig_argv}:
    from exo_cli.engine.system.machine import thunderbolt

    detect, platform.mac_ver = thunderbolt.detect_rdma, lambda: ("26.2", (), "")
    thunderbolt.detect_rdma = lambda **_: detect(has_jaccl=True, run=json.loads((here / "tools.json").read_text()).get)
"""
CHAT = ("chat", "hello", "--max-tokens", 12, "--temperature", 0)


def rdma_check(home):
    [item] = (item for item in json.loads(home.exo("doctor", "-o", "json").out)["items"] if item["check"] == "rdma")
    return item["status"], item["detail"]


def test_place_chat_and_doctor(new_home, tmp_path):
    model, home, peer = write_tiny_model(tmp_path / "tiny", "llama"), new_home(), new_home()
    (tmp_path / "hosts.json").write_text(json.dumps([[f"127.0.0.1:{free_port()}"] for _ in range(2)]))
    for name, node in (("a", home), ("b", peer)):
        (folder := tmp_path / name).mkdir()
        (folder / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
        (folder / "tools.json").write_text(json.dumps(tool_outputs(name, [("a1", "b2")])))
        node.environment["PYTHONPATH"] = str(folder)
        node.start("--rdma", name=name, peer=home if node is peer else None)
    assert rdma_check(home) == ("ok", "full mesh of 2 nodes through rdma_en2")

    answers = []
    for options in (("--transport", "rdma", "--nodes", "a,b"), ("--nodes", "a")):
        home.exo("place", model, *options, seconds=300).ok()
        answers.append(peer.exo(*CHAT).ok().out)
        home.exo("delete", "tiny").ok()
    assert answers[0].strip()
    assert answers[0] == answers[1]
    first, second = (json.loads((tmp_path / name / "launch.json").read_text()) for name in "ab")
    assert first == second
    assert (first[0], first[2]) == ("jaccl", [[None, "rdma_en2"], ["rdma_en3", None]])

    (tmp_path / "b/tools.json").write_text(json.dumps(tool_outputs("b", [])))
    wait_until(lambda: not all(node["rdma_devices"] for node in home.nodes()), "the pulled cable")
    home.exo("place", model, "--transport", "rdma").failed(ExitCode.INFEASIBLE, "b: no Thunderbolt cable")
    assert rdma_check(peer)[0] == "failed"
