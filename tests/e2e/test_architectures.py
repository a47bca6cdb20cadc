"""Hybrid and MLA models on two nodes, through `exo place` and `exo chat`."""

import pytest

from exo_cli.engine.core.errors import ExitCode
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.split_architectures import write_split_case
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long
CHAT_ARGS = ("chat", "hello", "--max-tokens", 12, "--temperature", 0)


def test_split_models_answer_like_one_node_and_unsupported_splits_download_nothing(new_home, tmp_path):
    files = {path.name: path.read_bytes() for path in write_split_case(tmp_path / "m", "iquestloopcoder").iterdir()}
    with serve_hub(FakeHub(files=files)) as hub:
        first, second = new_home(), new_home()
        for name, home, options in (("first", first, {}), ("second", second, {"peer": first})):
            home.environment["HF_ENDPOINT"] = hub.url
            home.start(name=name, **options)
        first.exo("place", "org/tiny", "--min-nodes", 2).failed(
            ExitCode.INFEASIBLE, "cannot be split by layer: it does not"
        )
        weight_requests = [request for request in hub.requests if request.file.endswith(".safetensors")]
        assert [request.byte_range[:8] for request in weight_requests] == ["bytes=0-"], "only the header is read"

    for name, split in (("qwen3_5_moe", ("--layers", "first=2,second=4")), ("deepseek_v3", ("--strategy", "tensor"))):
        folder, answers = write_tiny_model(tmp_path / name, name, quantized=True), []
        for options in (split, ("--nodes", "first")):
            instance = first.exo("place", folder, *options, "-o", "json").ok().item
            answers.append(second.exo(*CHAT_ARGS).ok().out)
            first.exo("delete", instance["instance_id"]).ok()
        assert answers[0].strip()
        assert answers[0] == answers[1]
