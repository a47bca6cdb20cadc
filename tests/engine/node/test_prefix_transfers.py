"""A node's end of a prefix transfer."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from exo_cli.engine.core.consensus.effects import Now
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.protocol.messages import TransferRequest
from exo_cli.engine.core.tasks import TransferResult
from exo_cli.engine.node.prefix_transfers import HANDOFF_SECONDS, PrefixTransfers
from tests.support.builders import make_card, make_instance, make_state, wall_time


@pytest.mark.parametrize(("hash_seconds", "error"), [(40, None), (2 * HANDOFF_SECONDS, "timed out")])
def test_handoff_waits_until_a_large_local_model_is_hashed(hash_seconds, error):
    async def add_digest(card):
        await trio.sleep(hash_seconds)
        return card.model_copy(update={"digest": "digest"})

    async def transfer(_runner_id, command):
        assert command.weights == "digest"
        return TransferResult()

    instance = copy_with(make_instance("i", ("a",)), {"model_card": make_card(origin="a")})
    node = SimpleNamespace(
        node_id="a",
        state=make_state(nodes="a", instances=[instance]),
        now=lambda: Now(0, wall_time(0)),
        store=SimpleNamespace(add_digest=add_digest, locations=()),
    )
    transfers = PrefixTransfers(node, SimpleNamespace(transfer=transfer), enqueue=None, send=None, nursery=None)
    request = TransferRequest(
        transfer_id="x", instance_id="i", key="", timeout_seconds=HANDOFF_SECONDS, host="", port=1
    )
    response = trio.run(transfers.handle_request, request, clock=MockClock(autojump_threshold=0))
    assert response.result.error_message == error
