"""Write tests/data/mtp.json: `python -m tests.oracle.generate_mtp`. Needs torch, and imports nothing of exo."""

import json
import tempfile
from pathlib import Path

import torch
import transformers
from transformers.generation.candidate_generator import MTPCandidateGenerator

from tests.oracle import cases, mtp_cases


def compute_draft_logits(folder):
    """Return the head's logits for the token that follows each chunk."""
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")
    config = model.config
    # transformers looks for the head at the published model's index, and takes its layer type from the config.
    model._keys_to_ignore_on_load_unexpected = [rf"model\.layers\.{config.num_hidden_layers}.*"]
    config.num_mtp_layers, config.mtp_layer_types, config.mtp_mlp_layer_types = 1, ["full_attention"], ["sparse"]
    rows = []
    for end in cases.CHUNK_ENDS:
        tokens, inputs = torch.tensor([cases.TOKENS[:end]]), {"position_ids": torch.arange(end)[None]}
        outputs = model(input_ids=tokens[:, :-1], use_cache=False, output_hidden_states=True)
        generator = MTPCandidateGenerator(model, transformers.GenerationConfig(do_sample=False), inputs)
        generator.mtp_cache = None  # It has no room for the keys of a sparse attention indexer.
        _, logits = generator.get_candidates(tokens, inputs, outputs, is_first_iteration=False, n_last_matches=0)
        rows.append([float(f"{value:.6g}") for value in logits[0, 0, : cases.N_LOGITS].tolist()])
    return rows


def main():
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    found = {}
    for model_type in mtp_cases.MODEL_TYPES:
        with tempfile.TemporaryDirectory() as folder, torch.no_grad():
            found[model_type] = compute_draft_logits(mtp_cases.write_checkpoint(Path(folder), model_type))
    mtp_cases.FILE.write_text(json.dumps(found) + "\n")


if __name__ == "__main__":
    main()
