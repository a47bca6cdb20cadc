"""Loading a custom reducer by name and comparing it with the built-in reducer."""

import sys
from pathlib import Path

import pytest

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.replay.debug_modes import compare_reducer
from exo_cli.engine.replay.source import SkipPolicy

STALE = "tests/data/recordings/stale-after-crash.bin"
STRICT = SkipPolicy(skip_bad=False, skip_unknown=False)
MODULE = """
from exo_cli.engine.core.reducer import apply

class Custom:
    @staticmethod
    def drop_orphans(state, record):
        apply(state, record)
        if record.event.type == "InstanceDeleted":
            for runner_id in [name for name in state.runners if state.instance_of_runner(name) is None]:
                del state.runners[runner_id]

def raises(state, record):
    if record.index == 7:
        raise KeyError("seven")
    apply(state, record)

not_callable = 3
"""


@pytest.fixture(autouse=True)
def log_path(tmp_path, monkeypatch):
    """Change to a directory containing the reducer module and return the absolute log path."""
    log = Path(STALE).resolve()
    (tmp_path / "some_reducer.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delitem(sys.modules, "some_reducer", raising=False)
    return str(log)


def test_builtin_reducer_matches_itself(log_path):
    result = compare_reducer(log_path, "exo_cli.engine.core.reducer:apply", STRICT)
    assert (result["exit_code"], result["item"]["diverging_record"]) == (0, None)


def test_custom_reducer_diverges_at_orphaning_delete(log_path):
    # According to the recordings' README.md, record 74 deletes the stale runner's instance.
    result = compare_reducer(log_path, "some_reducer:Custom.drop_orphans", STRICT)
    assert (result["exit_code"], result["item"]["diverging_record"]["index"]) == (10, 74)
    assert "runners.runner-2217beaddbc496cb" in [change["path"] for change in result["item"]["final_differences"]]


def test_reducer_exception_is_reported_with_record_index(log_path):
    with pytest.raises(FailedError, match="raised at record 7: KeyError") as caught:
        compare_reducer(log_path, "some_reducer:raises", STRICT)
    assert caught.value.hints == (f"exo replay {log_path} --events --from 7 --to 7",)


@pytest.mark.parametrize(
    "name", ["some_reducer", "some_reducer:", ":apply", "some_reducer:not_callable", "no_such:f", "a:b:c"]
)
def test_invalid_reducer_name_is_a_usage_error(log_path, name):
    with pytest.raises(UsageError):
        compare_reducer(log_path, name, STRICT)
