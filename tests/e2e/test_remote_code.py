"""Models with program code of their own, on nodes that were started to trust it, and on others."""

import pytest

from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from tests.e2e.cluster import wait_until
from tests.engine.inference.tiny_models import give_own_code, write_model

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def folder(homes):
    return give_own_code(write_model(homes / "own-code", "llama"))


def test_it_runs_where_a_node_was_told_to_trust_it_and_nowhere_else(new_home, folder):
    careful, trusting = new_home(), new_home()
    careful.start(name="careful")
    careful.exo("place", folder).failed(2, "brings program code of its own", f"exo node start {TRUST_REMOTE_CODE_FLAG}")
    trusting.start(TRUST_REMOTE_CODE_FLAG, name="trusting", peer=careful)
    wait_until(lambda: len(careful.nodes()) == len(trusting.nodes()) == 2, "two nodes that see each other")

    # Nobody's wish reaches a node that does not trust it.
    trusting.exo("place", folder, "--nodes", "careful").failed(
        9, f"only on a node started with {TRUST_REMOTE_CODE_FLAG}"
    )
    placed = trusting.exo("place", folder, "-o", "json", seconds=100).ok().item
    assert [each["node_id"] for each in trusting.runners()] == [trusting.show()["node_id"]]
    said = careful.exo("chat", "hello", "--max-tokens", 5, "--temperature", 0).ok()
    assert said.out == "XXXXX\n"
    careful.exo("delete", placed["instance_id"]).ok()
    assert [path.name for path in folder.iterdir() if path.is_dir()] == [], "the folder is only read"
