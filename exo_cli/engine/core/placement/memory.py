"""Memory: what a shard takes, what a node has for it, and what is promised to others already.

A placement is charged what its shards were placed for from the moment it is decided until it is deleted or has failed
for good, whether they are loaded or not: a context that is still empty is promised too. Therefore a node says what all
its runners together may take, and not only what is free just now. All sizes are bytes.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.placement.engines import engine_facts, runs_on_cpu
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.shards import Instance, Precision, Shard
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import rules_of
from exo_cli.engine.core.topology import NodeFacts

# Kept back on each node: free memory is an estimate, and changes below a sixteenth are not reported.
MARGIN_SHARE, MARGIN_MOST_BYTES = 32, 1 << 30
# Prefill buffers and KV cache growth do not shrink with the context, so working memory is reserved for at least this
# many tokens.
_MIN_STEP_TOKENS = 4096


@dataclass(frozen=True, slots=True)
class Cost:
    """What a rank takes: `runner_bytes` whatever it holds, `ends_bytes` more on rank 0, `layer_bytes` for each layer.

    Layers have their part of the cache with them.
    """

    runner_bytes: int
    ends_bytes: int
    layer_bytes: int

    def of(self, n_layers: int, *, is_first: bool) -> int:
        """What a rank with so many layers takes."""
        return self.runner_bytes + is_first * self.ends_bytes + n_layers * self.layer_bytes

    def layers_in(self, room_bytes: int, *, is_first: bool) -> int:
        """How many layers a rank can have in so much room; 0 when not even one."""
        left = room_bytes - self.runner_bytes - is_first * self.ends_bytes
        return max(0, left // max(1, self.layer_bytes))


def cost_of(
    card: ModelCard,
    engine: str,
    context_tokens: int,
    *,
    parts: int = 1,
    on_cpu: bool = True,
    precision: Precision | None = None,
) -> Cost:
    """What the ranks of a model take. `parts`: into how many each layer is cut. `on_cpu`: where it computes."""
    facts = engine_facts(engine)
    ends, layers, unpacked = card.embedding_bytes, card.storage_bytes - card.embedding_bytes, 0
    width = facts.cpu_number_bytes if on_cpu else 2
    if precision == "float32":
        ends, layers = 4 * _embedding_numbers(card), 4 * int(layers * 8 / _bits(card))
        unpacked = layers // card.n_layers if _is_packed(card) else 0
    if engine == "llamacpp" and _embedding_numbers(card) == card.vocab_size * card.hidden_size:
        # A tied embedding may be held twice: as stored for lookups, and repacked or on the GPU as the output head.
        ends *= 2
    ends += facts.token_bytes * card.vocab_size
    step_tokens = max(context_tokens, min(_MIN_STEP_TOKENS, card.context_length))
    step = on_cpu * facts.step_bytes * card.n_heads * step_tokens // parts
    # What unpacking the last layer takes beside it is free again before the first step.
    runner = facts.runner_bytes + on_cpu * facts.cpu_bytes + max(step, unpacked)
    if not on_cpu:
        # Per token of a prefill batch, in float32: logits, three MLP activations and the attention mask.
        activations = card.vocab_size + 3 * (card.inner_size or 4 * card.hidden_size) + facts.contexts * context_tokens
        runner += 4 * facts.gpu_batch_tokens * activations
    cache = card.kv_bytes(facts.contexts * context_tokens, 1, width)
    layer = -(-(-(-layers // card.n_layers) + cache) // parts)
    return Cost(runner, ends, layer)


def weight_bytes(card: ModelCard, precision: Precision | None, *, on_cpu: bool) -> tuple[float, float]:
    """What is read of the weights for one token: of the head, which is one matrix, and of each layer.

    A CPU takes as long for a packed number as it takes to read one of 16 bits.
    """
    width = 4 if precision == "float32" else max(_bits(card) / 8, 2 * on_cpu)
    numbers = (card.storage_bytes - card.embedding_bytes) * 8 / _bits(card)
    return width * card.vocab_size * card.hidden_size, width * numbers / card.n_layers


def _is_packed(card: ModelCard) -> bool:
    return card.bits is not None and card.bits < 16


def _bits(card: ModelCard) -> float:
    """What each weight takes in a layer: in groups of 64 a scale and a bias make half a bit more."""
    return (card.bits or 16) + 0.5 * _is_packed(card)


def _embedding_numbers(card: ModelCard) -> int:
    """How many numbers embedding and head are: one matrix, or two where the head has its own.

    A GGUF file packs an embedding less than the layers: of 4 bits there are up to 8.5 in one, 9 or more in two.
    """
    size = card.vocab_size * card.hidden_size
    two = 9 if card.source == "gguf" and _is_packed(card) else 2 * (card.bits or 16)
    return 2 * size if card.embedding_bytes * 8 >= two * size else size


def shard_bytes(instance: Instance, shard: Shard) -> int:
    """What a shard was placed for; of one in an older log, what it would be placed for now."""
    if shard.memory_bytes is not None:
        return shard.memory_bytes
    parts = rules_of(instance.strategy).parts(len(instance.shards))
    cost = cost_of(instance.model_card, instance.engine, instance.context_tokens, parts=parts)
    return cost.of(len(shard.layers), is_first=shard.rank == 0)


@dataclass(frozen=True, slots=True)
class NodeMemory:
    """What a node has: `free_bytes` for all its runners, of it `reserved_bytes` promised and a margin kept back."""

    free_bytes: int
    margin_bytes: int
    reserved_bytes: int

    @property
    def usable_bytes(self) -> int:
        """What the next placement may take."""
        return max(0, self.free_bytes - self.margin_bytes - self.reserved_bytes)


def node_memory(state: State, engine: str = "mlx") -> dict[str, NodeMemory]:
    """What each node has for an engine. On a CUDA node, VRAM and host memory are separate pools."""

    def bypasses_vram(name: str, node_id: str) -> bool:
        facts = state.nodes[node_id].facts
        return "mlx_cuda" in facts.backends and runs_on_cpu(name, facts)

    reserved, loaded = dict.fromkeys(state.nodes, 0), dict.fromkeys(state.nodes, 0)
    for instance, shard in _held(state):
        node_id = shard.node_id
        if node_id in reserved and bypasses_vram(instance.engine, node_id) == bypasses_vram(engine, node_id):
            size = shard_bytes(instance, shard)
            reserved[shard.node_id] += size
            runner = state.runners.get(shard.runner_id)
            loaded[shard.node_id] += size if runner is not None and runner.status.type in SERVING else 0
    found: dict[str, NodeMemory] = {}
    for node_id, node in state.nodes.items():
        free = None if bypasses_vram(engine, node_id) else node.facts.model_memory_bytes
        # A node of an earlier version says what is free: what is loaded there is out of it already.
        free = node.facts.memory_available_bytes + loaded[node_id] if free is None else free
        found[node_id] = NodeMemory(free, margin_bytes(node.facts), reserved[node_id])
    return found


def margin_bytes(facts: NodeFacts) -> int:
    """What is kept back on a node."""
    return min(MARGIN_MOST_BYTES, facts.memory_bytes // MARGIN_SHARE)


def _held(state: State) -> Iterator[tuple[Instance, Shard]]:
    for instance in state.instances.values():
        if not has_given_up(state, instance):
            yield from ((instance, shard) for shard in instance.shards)


def has_given_up(state: State, instance: Instance) -> bool:
    """Whether an instance has failed for good: nothing of it is tried again until somebody says so."""
    failures = state.failures.get(instance.instance_id)
    if failures is not None and failures.terminal:
        return True
    model_id = instance.model_card.model_id
    downloads = [state.downloads.get(node_id, {}).get(model_id) for node_id in instance.node_ids]
    return any(each is not None and each.kind == DownloadKind.FAILED and each.permanent for each in downloads)
