"""Helpers that run `exo doctor --self-test` on nodes with injected faults."""

from pathlib import Path

from tests.e2e.cluster import wait_until
from tests.support.output_schemas import validate_output

SELF_TEST = "doctor", "--self-test"
SELF_TEST_SECONDS = 1500


def inject_faults(home, *faults):
    """Apply faults of self_test_faults/sitecustomize.py to a home, and give it an empty temporary directory."""
    (home.path / "tmp").mkdir()
    home.environment |= {
        "PYTHONPATH": str(Path(__file__).with_name("self_test_faults")),
        "EXO_TEST_FAULTS": " ".join(faults),
        "TMPDIR": str(home.path / "tmp"),
    }
    return home


def list_model_files(home):
    files = (*home.paths.models.rglob("*"), *home.path.glob("tmp/exo-self-test-*"))
    return sorted(file for file in files if file.is_file() or "self-test" in file.name)


class SelfTestCluster:
    """Nodes on loopback. Each home's `label` is the name that a report gives it."""

    def __init__(self, new_home):
        self._new_home = new_home
        self._homes = []

    def start(self, *faults, options=(), environment=None):
        """Add a node with these faults, and return its home."""
        home = self._new_home(cache=None) if "no-mlx" in faults else self._new_home()
        peer = self._homes[0] if self._homes else None
        if peer:
            faults = (*faults, "remote")
        inject_faults(home, *faults)
        home.environment |= environment or {}
        home.label = home.start(*options, peer=peer, name=f"private{len(self._homes)}")["node_id"][:8]
        self._homes.append(home)
        wait_until(lambda: len(self._homes[0].nodes()) == len(self._homes), "all nodes")
        return home

    def close(self):
        for home in self._homes:
            home.close()


def run_self_test(home):
    """Return the command's result and its report, which must name no host, address or path."""
    result = home.exo(*SELF_TEST, "-o", "json", seconds=SELF_TEST_SECONDS)
    assert not [word for word in ("private", "127.0.0.1", str(home.path.parent)) if word in result.out + result.err]
    return result, validate_output(result.out)["item"]


def assert_passes_in_every_layout(first, second, models):
    """Run the self-test on two nodes. Each model must pass on either node, as a pipeline and as a tensor split."""
    result, report = run_self_test(first)
    result.ok()
    both = [first.label, second.label]
    layouts = [([first.label], None), ([second.label], None), (both, "pipeline"), (both, "tensor")]
    expected = [(*layout, model) for layout in layouts for model in models]
    passed = [(each["nodes"], each["strategy"], each["model"]) for each in report["trials"] if each["status"] == "ok"]
    assert sorted(passed, key=str) == sorted(expected, key=str)
