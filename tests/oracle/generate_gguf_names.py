"""Write exo_cli/engine/core/models/gguf_names.py: `python -m tests.oracle.generate_gguf_names`.

The `gguf` package maps the names that transformers saves to those of GGUF. Its table has every spelling that any model
uses, so it can only be inverted for the tensors of one model type. The cases in tests/data/oracle list those.
"""

import re
import textwrap
from collections import defaultdict
from pathlib import Path

import gguf

from exo_cli.engine.core.models import gguf_names
from exo_cli.engine.core.models.architectures import ARCHITECTURES
from exo_cli.engine.core.models.families import FAMILIES, find_family
from tests.oracle import cases

HEADER = '''"""The modules that GGUF tensors become, unless a family's record says otherwise.

tests/oracle/generate_gguf_names.py writes this file from the table of the `gguf` package, which the node does not
import because it loads numpy.
"""

# fmt: off
MODEL_TYPES_BY_TENSOR = {
'''
FOOTER = '''}
"""By GGUF name, as in `Tensors`, and module path: the model types that have this pair, separated by spaces."""
'''
# An architecture that is newer than the package, and one with the same tensors.
STAND_INS = {"deepseek32": "glm-dsa"}
# mlx-lm keeps experts in other modules than transformers does.
EXPERT_TENSORS = re.compile(r"_exps$|^ffn_gate_inp$")


def list_stored_names(model_type):
    """Return the names of the language model's tensors in any variant of a type, as if they were in layer 0."""
    case_names = {model_type, find_family(model_type).name} & {*cases.list_architectures()}
    variants = (case for name in case_names for case in cases.load_cases(name).values())
    names = {name.replace("language_model.", "") for case in variants for name in case["tensors"]}
    return {re.sub(r"layers\.\d+", "layers.0", name).removesuffix(".weight") for name in names}


def invert_table(architecture):
    """Yield the GGUF name and module path of each tensor that the package knows."""
    ids = {name: member for member, name in gguf.MODEL_ARCH_NAMES.items()}
    table = gguf.get_tensor_name_map(ids[STAND_INS.get(architecture.name, architecture.name)], 1)
    prefixes = (f"{ARCHITECTURES[architecture.model_type].backbone_name}.", "lm_head")
    for name in list_stored_names(architecture.model_type):
        if name.startswith(prefixes) and (stem := table.get_name(name)):
            stem = stem.removeprefix("blk.0.")
            if not EXPERT_TENSORS.search(stem):
                yield stem, name.rpartition(".layers.0.")[2]


def render():
    model_types = defaultdict(set)
    for architecture in (entry for family in FAMILIES for entry in family.gguf):
        for pair in invert_table(architecture):
            model_types[pair].add(architecture.model_type)
    rows = []
    for (stem, path), names in sorted(model_types.items()):
        key, text = f'    ("{stem}", "{path}"):', " ".join(sorted(names))
        row = f'{key} "{text}",'
        if len(row) > 120:
            lines = textwrap.wrap(text, 108, drop_whitespace=False)
            row = key + "".join(f'\n        "{line}"' for line in lines) + ","
        rows.append(f"{row}\n")
    return HEADER + "".join(rows) + FOOTER


if __name__ == "__main__":
    Path(gguf_names.__file__).write_text(render())
