"""A llama.cpp server in memory, whose slots follow the real one's rules for reuse, checkpoints and slot files."""

import json
from types import SimpleNamespace

from exo_cli.engine.inference.llamacpp.completion import Completion
from exo_cli.engine.inference.llamacpp.prefill_gate import Prefill, PrefillGate
from exo_cli.engine.inference.llamacpp.slot_table import CacheShape, SlotClaim, SlotTable
from exo_cli.engine.inference.llamacpp.slots import SlotLease, SlotPool


class FakeBackend:
    """The part of a `Backend` that a `Completion` uses, with a token per byte. Subclasses implement `stream`."""

    enforces_grammars = aborts_on_repeat = False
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
        return {"completion_probabilities": [{"logprob": self.logprob}]}

    def complete(self, payload, on_chunk, prefill=None, then=()):
        """Run a completion in a pool of its own, and `then` those of more payloads in the same slot."""
        shape = CacheShape(1, self.settings.context_tokens, True, lambda n_tokens: n_tokens, 1)
        prefill = prefill or Prefill(None, 1, lambda: False)
        lease = SlotLease(SlotPool(SlotTable(shape, 0), None), SlotClaim([], 0), prefill.cancelled)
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

    A slot's `state` is what was really computed, and its `tokens` what the server believes. As in b9222, a slot keeps
    its checkpoint through an erase and a restore.
    """

    def __init__(self, n_slots, cache_tokens, folder, *, is_trimmable):
        self.slots = [SimpleNamespace(tokens=[], state=[], checkpoint=[]) for _ in range(n_slots)]
        self._cache_tokens, self._folder, self._is_trimmable = cache_tokens, folder, is_trimmable

    def prefill(self, slot_id, prompt, *, uses_cache=True):
        """Return how many tokens were reused."""
        slot = self.slots[slot_id]
        shared = next(
            (i for i, (a, b) in enumerate(zip(slot.tokens, prompt, strict=False)) if a != b), len(slot.tokens)
        )
        cached = min(shared, len(prompt) - 1) if uses_cache else 0
        if self._is_trimmable or cached == len(slot.tokens):
            state = slot.state[:cached]
        else:
            state = slot.checkpoint if len(slot.checkpoint) <= cached else []
        slot.tokens, slot.state = list(prompt), state + prompt[len(state) :]
        if len(slot.checkpoint) > len(state):
            slot.checkpoint = []
        if len(prompt) - len(state) > 20:  # The server leaves a gap between checkpoints.
            slot.checkpoint = slot.state[:-4]
        self._check_room()
        return len(state)

    def decode(self, slot_id, token):
        self.slots[slot_id].tokens.append(token)
        self.slots[slot_id].state.append(token)
        self._check_room()

    def call(self, route, body):
        if route == "/completion":
            self.prefill(body["id_slot"], body["prompt"], uses_cache=body["cache_prompt"])
            return {}
        slot_id, _, action = route.removeprefix("/slots/").partition("?action=")
        slot, file = self.slots[int(slot_id)], self._folder / body["filename"]
        if action == "save":
            size = file.write_text(json.dumps([slot.tokens, slot.state], separators=(",", ":")))
            return {"n_saved": len(slot.tokens), "n_written": size}
        slot.tokens, slot.state = json.loads(file.read_text()) if action == "restore" else ([], [])
        self._check_room()
        return {}

    def _check_room(self):
        assert sum(len(slot.tokens) for slot in self.slots) <= self._cache_tokens, "the KV cache overflowed"
