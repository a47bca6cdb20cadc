"""The lookup of each family's corrections. test_logits.py checks what they compute."""

import pkgutil

import pytest

from exo_cli.engine.core.models.model_config import get_family
from exo_cli.engine.core.models.settings_support import is_verified
from exo_cli.engine.inference.mlx_lm_fixes import families
from exo_cli.engine.inference.mlx_lm_fixes.family_fixes import FamilyFixes, find_fixes


def test_every_file_of_corrections_applies_to_a_family():
    for name in (module.name for module in pkgutil.iter_modules(families.__path__)):
        fixes, config = find_fixes(name), {"model_type": name}
        assert get_family(config) == name
        assert fixes != FamilyFixes(), name
        assert is_verified(config) or fixes == FamilyFixes(fix_layers=fixes.fix_layers), name


@pytest.mark.parametrize("family", ["llama", "__init__", "__pycache__", "../layers", "gpt2.FIXES", "lfm2-vl", ""])
def test_other_names_have_no_corrections(family):
    assert find_fixes(family) == FamilyFixes()
