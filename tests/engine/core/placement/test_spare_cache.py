"""The memory that prefix caches may use beyond their reservation."""

from exo_cli.engine.core.placement.ledger import spare_cache_bytes
from exo_cli.engine.core.placement.memory import shard_bytes
from tests.support.builders import make_card, make_instance, make_node_facts, make_state

GIB = 1 << 30


def test_runners_share_half_of_the_unreserved_memory_of_each_node():
    split, other = make_instance("i", ("a", "b"), make_card()), make_instance("j", ("b",), make_card("other"))
    first, second, third = (shard_bytes(each, shard) for each in (split, other) for shard in each.shards)

    def count_spare(b_bytes, *instances):
        # Caches have used up the available memory, but the budget of the runners includes what they hold.
        nodes = {
            name: make_node_facts(name, memory_bytes=0, memory_available_bytes=0, model_memory_bytes=size)
            for name, size in (("a", first + 8 * GIB), ("b", b_bytes))
        }
        return spare_cache_bytes(make_state(nodes=nodes, instances=instances), split)

    assert count_spare(second + 2 * GIB, split) == (4 * GIB, GIB)
    assert count_spare(second + third + 4 * GIB, split, other) == (4 * GIB, GIB)
    assert count_spare(second + third, split, other) == count_spare(0, split) == (4 * GIB, 0)
