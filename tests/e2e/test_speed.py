"""A placement has a peer measure its speed with the real kernels."""

import pytest

from tests.e2e.cluster import wait_until
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long


def test_listing_all_plans_measures_a_peer_and_predicts_its_rate(new_home, tmp_path):
    model = write_tiny_model(tmp_path / "llama", "llama")
    # A measurement in the shared cache would change the placements of other tests.
    first, second = new_home(cache=None), new_home(cache=None)
    for home in (first, second):
        del home.environment["EXO_SKIP_SPEED_PROBE"]
    first.start()
    [first_name] = [node["name"] for node in first.call("nodes")["items"]]
    second.start(peer=first, name="b")
    first.exo("wait", "node/b").ok()
    dry_run = ("place", model, "--nodes", "b", "--dry-run")
    assert "estimated);" in first.exo(*dry_run).ok().err
    assert "true" in first.exo(*dry_run, "--all", "-o", "value=.is_auto").ok().out
    wait_until(lambda: "measured);" in first.exo(*dry_run).ok().err, "a speed", 150)
    assert "estimated);" in first.exo("place", model, "--nodes", first_name, "--dry-run").ok().err
