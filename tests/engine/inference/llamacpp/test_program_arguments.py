"""What exo says about a llama-server whose help lacks one of its arguments."""

from pathlib import Path

import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.program import check_arguments
from exo_cli.engine.system.software.llama_server import parse_help

ARGUMENTS = ["--no-slots", "--spec-type", "ngram-simple,draft-dflash"]
HELP = "--load-mode MODE\n--moe-cache-mib N\n--slots, --no-slots\n--spec-type none,draft-dflash,ngram-simple"


@pytest.mark.parametrize(
    ("renamed", "message"),
    [
        ("--no-slots", "has no --no-slots, and may be too new .* exo engine install"),
        ("draft-dflash", "has no draft-dflash, and may be too new"),
        ("draft-dflash --moe-cache-mib", "too old for --draft"),
        ("--load-mode --moe-cache-mib", "install llama.cpp b7880 or later"),
    ],
)
def test_a_build_that_is_too_new_is_not_called_too_old(renamed, message):
    help_text = HELP
    check_arguments(Path("llama-server"), ARGUMENTS, parse_help(help_text))
    for name in renamed.split():
        help_text = help_text.replace(name, f"{name}2")
    with pytest.raises(EngineError, match=message):
        check_arguments(Path("llama-server"), ARGUMENTS, parse_help(help_text))
