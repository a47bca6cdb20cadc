"""The logits of MTP heads that are stored as a layer, against those that transformers drafted from the same files."""

import json
from functools import partial
from itertools import pairwise

import mlx.core as mx
import pytest

from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.mlx.model_runner import positions_to_rows
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter, open_mtp_head
from tests.oracle import cases, mtp_cases, runner
from tests.support.tiers import sample

pytestmark = pytest.mark.long


@pytest.mark.parametrize("model_type", sample(mtp_cases.MODEL_TYPES, "glm4_moe_lite", rest=pytest.mark.numerics))
def test_draft_logits_match(tmp_path, model_type):
    path = mtp_cases.write_checkpoint(tmp_path / "model", model_type)
    stage = runner.load(path)
    drafter = MtpDrafter(open_mtp_head(open_model_directory(path, path)), stage._model, 1024)
    drafter.hidden_states.attach(stage)
    cache, rows = stage.new_cache(), []

    def record(logits, offset):
        if offset == 0:
            rows.append(logits[0, : cases.N_LOGITS].tolist())
        return 0  # It is not in the text, so the head must discard what it cached for the draft.

    for start, end in pairwise((1, *cases.CHUNK_ENDS)):
        tokens = mx.array([cases.TOKENS[start - 1 : end - 1]])
        hidden = positions_to_rows(stage.forward_tokens(tokens, cache))
        drafter.hidden_states.track(partial(stage.compute_logits, hidden), tokens, 0)()
        drafter.propose(cases.TOKENS[:end], 3, record)
    assert cases.relative_error(rows, json.loads(mtp_cases.FILE.read_text())[model_type]) < cases.TOLERANCE
