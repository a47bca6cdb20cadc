"""A llama.cpp server in memory, whose slots follow the real one's rules for reuse, checkpoints and slot files."""

import json
import os
from types import SimpleNamespace

from exo_cli.engine.inference.llamacpp.checkpoints import CheckpointRules
from exo_cli.engine.inference.llamacpp.completion import Completion
from exo_cli.engine.inference.llamacpp.prefill_gate import Prefill, PrefillGate
from exo_cli.engine.inference.llamacpp.slot_claim import SlotClaim
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotLease, SlotPool


class FakeBackend:
    """The part of a `Backend` that a `Completion` uses, with a token per byte. Subclasses implement `stream`."""

    logprob = -1.0

    def __init__(self, context_tokens):
        self.settings = SimpleNamespace(context_tokens=context_tokens)
        self.metadata = SimpleNamespace(spell_continuation=lambda text: [text])
        self.client = SimpleNamespace(tokenize=encode, token_bytes=lambda tokens: [bytes(tokens)])
        self.gate = PrefillGate()

    def tokenize(self, payload):
        return encode(payload["prompt"])

    def spell_prompt(self, _payload, tokens):
        return tokens

    def sample_token(self, _payload):
        return {"completion_probabilities": [{"logprob": self.logprob}], "timings": {"cache_n": 0}}

    def complete(self, payload, on_chunk, prefill=None, then=()):
        """Run a completion in a pool of its own, and `then` those of more payloads in the same slot."""
        shape = CacheShape(
            1, self.settings.context_tokens, True, lambda n_tokens, _: n_tokens, 1, CheckpointRules(0, 1)
        )
        prefill = prefill or Prefill(None, 1, lambda: False)
        lease = SlotLease(SlotPool(SlotTable(shape, 0), None), SlotClaim([], 0, cancelled=prefill.cancelled))
        for each in (payload, *then):
            Completion(self, lease, self.gate, prefill, each, on_chunk).run()
        self.gate.leave(prefill)


def encode(parts):
    return [token for part in parts for token in ([part] if isinstance(part, int) else part.encode())]


def make_progress(total, cache, processed):
    return {"prompt_progress": {"total": total, "cache": cache, "processed": processed}}


def make_choice(text, n_tokens, token=-1, reason=None):
    choices = [{"text": text, "finish_reason": reason}]
    return {"choices": choices, "timings": {"predicted_n": n_tokens}, "tokens": [token]}


class FakeSlots:
    """The server's slots, and the `client` of a `SlotFiles`.

    A slot's `state` is what was really computed, and its `tokens` what the server believes. Its `checkpoints` are
    earlier states. `copies` lists the length of each slot that was saved or restored.
    """

    def __init__(self, shape, folder):
        self.slots = [SimpleNamespace(tokens=[], state=[], checkpoints=[]) for _ in range(shape.n_slots)]
        self.copies = []
        self._shape, self._folder = shape, folder

    def prefill(self, slot_id, prompt, *, uses_cache=True):
        """Return the positions that the server reports, the first of which is the number of reused tokens."""
        slot = self.slots[slot_id]
        shared = len(os.path.commonprefix([slot.tokens, prompt]))  # noqa: RUF071  # tokens, not paths
        limit = min(shared, len(prompt) - 1) if uses_cache else 0
        slot.checkpoints = [state for state in slot.checkpoints if len(state) <= limit]
        if self._shape.is_trimmable or limit == len(slot.tokens):
            slot.state = slot.state[:limit]
        else:
            slot.state = slot.checkpoints[-1] if slot.checkpoints else []
        positions = [len(slot.state)]
        capacity, batch_tokens = self._shape.checkpoint_rules
        while (start := positions[-1]) < len(prompt):
            breaks = (start + batch_tokens, len(prompt) - batch_tokens, len(prompt) - 4, len(prompt))
            end = min(position for position in breaks if position > start)
            if start and len(prompt) < end + batch_tokens and not self._shape.is_trimmable:
                kept = slot.checkpoints[max(0, len(slot.checkpoints) + 1 - capacity) :]
                slot.checkpoints = [*(state for state in kept if len(state) != start), slot.state]
            slot.state = slot.state + prompt[start:end]
            positions.append(end)
        slot.tokens = list(prompt)
        self._check_room()
        return positions

    def decode(self, slot_id, token):
        slot = self.slots[slot_id]
        slot.tokens, slot.state = [*slot.tokens, token], [*slot.state, token]
        self._check_room()

    def call(self, route, body):
        slot_id, _, action = route.removeprefix("/slots/").partition("?action=")
        slot, file = self.slots[int(slot_id)], self._folder / body["filename"]
        if action == "save":
            lengths = [len(state) for state in slot.checkpoints]
            size = file.write_text(json.dumps([slot.tokens, slot.state, lengths], separators=(",", ":")))
            self.copies.append(len(slot.tokens))
            return {"n_saved": len(slot.tokens), "n_written": size}
        slot.tokens, slot.state, lengths = json.loads(file.read_text()) if action == "restore" else ([], [], [])
        slot.checkpoints = [slot.state[:length] for length in lengths]
        if action == "restore":
            self.copies.append(len(slot.tokens))
        self._check_room()
        return {}

    def _check_room(self):
        assert sum(len(slot.tokens) for slot in self.slots) <= self._shape.cache_tokens, "the KV cache overflowed"
