"""Every remedy fits two lines of 100 columns. `tests/sim/advice.py` also checks those that are joined from parts."""

from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass

import pytest

from exo_cli.engine.core import diagnostics, fallbacks, health
from exo_cli.engine.core.hints import Hint, fill_hint, fits_two_lines, format_hint
from exo_cli.engine.core.invariants import convergence, safety
from exo_cli.engine.core.replay.incidents import nodes
from exo_cli.engine.core.scheduler import failure_remedies
from exo_cli.engine.replay import remedies

MODULES = (diagnostics, health, fallbacks, failure_remedies, remedies, convergence, safety, nodes)
INSTANCE_ID = "i-m7ynatagsowe"
FIELDS = {
    **dict.fromkeys(("host", "peer"), "mac-studio"),
    **dict.fromkeys(("node", "node_id"), "n-m7ynatagsowe"),
    **dict.fromkeys(("runner", "runner_id", "subject"), f"{INSTANCE_ID}-0"),
    **dict.fromkeys(("path", "source"), "/srv/models/qwen3-4b.gguf"),
    "hosts": "mac-studio, mac-mini",
    "instance": INSTANCE_ID,
    "model": "mlx-community/Qwen3-4B-4bit",
    "ports": "52415-52430",
}


def iter_hints(value: object) -> Iterator[Hint]:
    if isinstance(value, Hint):
        yield value
    elif isinstance(value, tuple):
        for child in value:
            yield from iter_hints(child)
    elif isinstance(value, Mapping):
        yield from iter_hints(tuple(value.values()))
    elif is_dataclass(value):
        yield from iter_hints(getattr(value, "template", None))


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__.rpartition(".")[2])
def test_every_template_fits_two_lines(module):
    constants = {name: value for name, value in vars(module).items() if name.isupper()}
    hints = [fill_hint(template, **FIELDS) for template in iter_hints(constants)]
    assert hints
    assert [hint for hint in hints if not fits_two_lines(hint)] == []


@pytest.mark.parametrize(("n_chars", "fits"), [(90, True), (91, False)])
def test_limit_leaves_room_for_the_label(n_chars, fits):
    for hint in (Hint("c" * n_chars, "advice"), Hint("command", "a" * n_chars)):
        assert fits_two_lines(hint) is fits
        assert max(map(len, format_hint(hint))) <= 100
