"""What exo says about a llama-server whose help lacks one of its arguments."""

from pathlib import Path

import pytest

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.program import check_arguments

ARGUMENTS = ["--no-slots", "--spec-type", "ngram-simple,draft-dflash"]
HELP = "--slots, --no-slots\n--spec-type none,draft-dflash,ngram-simple"


@pytest.mark.parametrize("renamed", ["--no-slots", "draft-dflash"])
def test_renamed_argument_is_named_with_a_remedy(renamed):
    check_arguments(Path("llama-server"), ARGUMENTS, HELP)
    with pytest.raises(EngineError, match=f"has no {renamed}: run exo engine install"):
        check_arguments(Path("llama-server"), ARGUMENTS, HELP.replace(renamed, f"{renamed}2"))
