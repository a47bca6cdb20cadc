"""The summary line of `exo place --dry-run`, whose `nodes` are already joined into one text."""

from exo_cli.ui.views import format_dry_run


def test_only_a_split_names_its_strategy():
    item = {"model": "m", "strategy": "pipeline", "tokens_per_second": 9}
    used, unused = {"layers": [0, 2]}, {"layers": None}
    assert "9 tokens/s;" in format_dry_run(item | {"nodes": "lap", "memory": [used, unused]}, 1)
    assert "9 tokens/s (pipeline);" in format_dry_run(item | {"nodes": "lap, pc", "memory": [used, used]}, 1)
