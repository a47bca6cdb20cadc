"""Isolation between 200 concurrent streams through `exo serve` and a real node."""

import random

import pytest

from tests.serve.concurrent_load import check_round, start_service

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
SEED, N_ROUNDS = 7, 2


async def test_disconnects_and_instance_deletion_do_not_affect_other_streams(homes_root):
    rng = random.Random(SEED)
    with start_service(homes_root) as service:
        for _ in range(N_ROUNDS):
            await check_round(service, rng)
