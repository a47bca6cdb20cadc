"""Models that require remote code, on nodes with and without --trust-remote-code."""

import pytest

from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from tests.engine.inference.tiny_models import add_remote_code
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def model_dir(homes_root):
    return add_remote_code(write_tiny_model(homes_root / "remote-code", "llama", narrow=True))


def test_remote_code_runs_only_on_trusting_nodes(new_home, model_dir):
    untrusting, trusting = new_home(), new_home()
    untrusting.start(name="untrusting")
    untrusting.exo("place", model_dir).failed(2, "requires remote code", f"exo node restart {TRUST_REMOTE_CODE_FLAG}")
    trusting.start(TRUST_REMOTE_CODE_FLAG, name="trusting", peer=untrusting)

    # A trusting node cannot place the model on a node that has not opted in.
    trusting.exo("place", model_dir, "--nodes", "untrusting").failed(
        9, f"only on a node started with {TRUST_REMOTE_CODE_FLAG}"
    )
    instance = trusting.exo("place", model_dir, "-o", "json").ok().item
    assert [runner["node_id"] for runner in trusting.runners()] == [trusting.show()["node_id"]]
    result = untrusting.exo("chat", "hello", "--max-tokens", 5, "--temperature", 0).ok()
    assert result.out == "XXXXX\n"
    untrusting.exo("delete", instance["instance_id"]).ok()
    assert [path.name for path in model_dir.iterdir() if path.is_dir()] == [], "the model directory is not modified"
