"""The life of a llama.cpp split on real nodes, with a fake RPC server. test_remote_gpu.py uses the real one."""

import sys

import pytest

from exo_cli.engine.core.errors import ExitCode
from tests.e2e.cluster import filter_alive, wait_until
from tests.e2e.llama_nodes import write_ascii_model
from tests.e2e.rpc_splits import (
    find_rpc_process,
    list_failures,
    list_runner_family,
    read_instance,
    run_chat,
    share_secret,
)
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.support.fake_llama_rpc import write_build

pytestmark = pytest.mark.long
TOKENS = 1500
TRUST = () if sys.platform == "linux" else ("--trust-local-users",)


def test_lifecycle(new_home, tmp_path):
    environment, homes = require_llamacpp_env(), [new_home(cache=None) for _ in range(2)]
    desk, lap = homes
    share_secret(homes)
    for home, name in zip(homes, ("desk", "lap"), strict=True):
        program = write_build(tmp_path / name, environment["EXO_LLAMA_SERVER"], f"version: 1{len(name)}000 (abc)")
        home.environment |= environment | {"EXO_LLAMA_SERVER": str(program)}
        home.start(
            *TRUST,
            name=name,
            peer=None if home is desk else desk,
        )
    model = write_ascii_model(tmp_path / "m.gguf", layers=4, context=4096)
    place = "place", model, "--engine", "llamacpp", "--layers", "desk=1,lap=3"
    desk.exo(*place).failed(ExitCode.INFEASIBLE, "upgrade it on lap, which has build b13000")
    assert not desk.events("InstanceCreated")

    write_build(tmp_path / "lap", environment["EXO_LLAMA_SERVER"], "version: 14000 (abc)")
    wait_until(lambda: desk.exo(*place, "--dry-run").code == 0, "the new build to be reported")
    assert desk.exo(*place, "-o", "json").ok().item["encrypted"]
    assert not list(lap.paths.models.rglob("*.gguf"))
    assert "to an RPC server" in repr(desk.runners())

    first_group = [*list_runner_family(desk), *list_runner_family(lap)]
    request = {"messages": [{"role": "user", "content": "Go."}], "logit_bias": [[257, -100]]}
    result = run_chat(desk, find_rpc_process(lap).kill, **request, sampling={"temperature": 0, "max_tokens": TOKENS})
    assert (result["finish_reason"], result["usage"]["tokens"]) == ("length", TOKENS)
    wait_until(lambda: not filter_alive(first_group), "the first group to exit")
    assert [(runner_id, message[:37]) for runner_id, message in list_failures(desk)] == [
        (read_instance(desk)["shards"][1]["runner_id"], "the RPC server was killed by signal 9")
    ]
    wait_until(lambda: "sent 0 B of" in repr(desk.runners()), "a load from the cache")

    second_group = [*list_runner_family(desk), *list_runner_family(lap)]
    lap.kill()
    desk.exo("delete", read_instance(desk)["instance_id"], "--no-wait").ok()
    wait_until(lambda: not filter_alive(second_group), "the second group to exit")
