"""The speed model against other people's measurements, and the plans that measured devices lead to."""

import pytest

from bench.published_speeds import LIMITS, find_card, list_misses, list_predictions
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.speed import SpeedModel
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.rpc.recommendations import Recommender
from tests.support.households import make_gpu, make_household, make_mac, make_pc, with_llamacpp_speeds, with_speed
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample_first


@pytest.mark.parametrize("held_out", [False, True])
@pytest.mark.parametrize("phase", LIMITS)
def test_one_measurement_of_a_device_predicts_four_in_five_others(phase, held_out):
    predictions = list_predictions(phase, held_out=held_out)
    assert len(predictions) >= 24
    assert len(list_misses(phase, predictions)) <= len(predictions) / 5


@pytest.mark.parametrize(("card_rates", "node"), sample_first([((920, 95), "pc"), ((200, 6), "mac")]))
def test_measured_card_competes_with_a_mac(card_rates, node):
    pc = with_llamacpp_speeds(make_pc("pc", 64, make_gpu(24, llamacpp="cuda")), nvidia0=card_rates)
    state = make_household(with_speed(make_mac("mac", 64, 460)), pc)
    assert StandInNode(state).place("qwen3.8-27b", dry_run=True)["item"]["nodes"] == [node]


def test_mlx_on_cuda_is_as_slow_at_depth_as_it_was_measured():
    """On an H200 that read 2,540 GB/s, `bench.gpu` decoded this model's shape at 64.5 tokens/s."""
    state = make_household(make_pc("pc", 64, make_gpu(140, runs_mlx=True), bytes_per_second=2540e9))
    command = PlaceInstance(model_card=find_card("qwen3-8b", "mlx"), engine="mlx")
    shards = plan_placement(state, command).shards
    token = SpeedModel(state, command, Ledger(state)).estimate(shards, RequestSize(0, 1, 32_900))
    assert 1 / token.decode_seconds == pytest.approx(64.5, rel=0.05)


def test_strix_halo_is_offered_a_large_model():
    halo = make_pc("halo", 128, make_gpu(96, "amd", llamacpp="vulkan", shares_ram=True))
    state = make_household(with_llamacpp_speeds(halo, amd0=(220, 9), cpu=(100, 1)))
    assert Recommender(state, "auto", ()).recommend("chat")["total_bytes"] > 15e9
