"""Invented facts of machines with GPUs, and placement of real models' headers on them."""

import functools

from exo_cli.engine.core.devices import Device, Host
from exo_cli.engine.core.errors import Rejection, rejection_to_error
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.offload import count_margin_bytes
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.placement_advice import add_advice
from exo_cli.engine.core.scheduler.placement_candidates import list_plan_options
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, choose_variant
from tests.support.builders import make_node_facts
from tests.support.real_width_ggufs import read_real_width_model

MIB, GIB = 1 << 20, 1 << 30
SYSTEM_BYTES, DESKTOP_BYTES = 3 * GIB, 400 * MIB
"""What other programs use of the RAM and of a card."""


def make_card_device(gib, index=0, **overrides):
    """Build a graphics card that only llama.cpp can use."""
    size = int(gib * GIB)
    fields = {"device_id": f"gpu{index}", "name": f"{gib} GB card", "backend": "cuda", "llamacpp_name": f"CUDA{index}"}
    return Device(**fields | {"memory_bytes": size, "free_bytes": size - DESKTOP_BYTES} | overrides)


DEVICE_MARGIN_BYTES = count_margin_bytes(make_card_device(12))
"""What llama.cpp is planned to take of such a card besides its buffers."""


def make_machine(name, ram_gib, *devices, host_id=None, runner_bytes=0, **overrides):
    """Build the facts of a node with both engines."""
    free_bytes = ram_gib * GIB - SYSTEM_BYTES - runner_bytes
    backends = [f"mlx_{device.backend}" for device in devices if device.runs_mlx]
    backends += ["mlx_cpu", "llamacpp_gpu" if any(device.llamacpp_name for device in devices) else "llamacpp_cpu"]
    facts = {
        "memory_available_bytes": free_bytes,
        "host": Host(host_id=host_id or name, free_bytes=free_bytes, runner_bytes=runner_bytes),
        "devices": devices,
        "backends": backends,
        "engines": ("mlx", "llamacpp"),
        "fast_kernels": True,
        "protocol": PROTOCOL_VERSION,
    }
    return make_node_facts(name, memory_bytes=ram_gib * GIB, **facts | overrides)


def make_unified_machine(name, ram_gib, gpu_gib, backend="metal", **overrides):
    """Build a machine whose GPU may use `gpu_gib` of its RAM."""
    device = make_card_device(gpu_gib, backend=backend, shares_ram=True, runs_mlx=backend == "metal")
    return make_machine(name, ram_gib, device, **overrides)


def resolve_engine(state, command, headers=(), **fields):
    """Return the command with the engine that a node chooses, or raise why none can take it."""
    return _resolve_request(state, PlacementRequest(command, [ModelFormat(command.model_card, headers)], **fields))


def _resolve_request(state, request):
    variant = choose_variant(state, request)
    if variant.error:
        raise variant.error
    return variant.command


def plan_with_advice(state, command, request=None):
    """Return the master's plan, or its rejection with the advice and the first hint of the node that asked."""
    plan = plan_placement(state, command)
    if not isinstance(plan, Rejection):
        return plan
    error = add_advice(rejection_to_error(plan), state, request or PlacementRequest.for_command(command))
    return Rejection(error.code, error.message, error.hints[0], error.exit_code, error.details)


def list_options(state, command):
    return list_plan_options(state, PlacementRequest.for_command(command))


def request_real_model(name, **options):
    """Return the request of `exo place NAME.gguf`."""
    model_format = _read_real_format(name)
    command = PlaceInstance(model_card=model_format.card, **{"engine": "auto"} | options)
    return PlacementRequest(command, [model_format])


@functools.cache
def _read_real_format(name):
    """Share one format per model, because each plans the conversion of every tensor."""
    return ModelFormat(*read_real_width_model(name))


def resolve_real_model(state, name, **options):
    """Return the command that a node submits for `exo place NAME.gguf`."""
    return select_context(state, _resolve_request(state, request_real_model(name, **options)))


def plan_real_model(state, name, **options):
    return plan_with_advice(state, resolve_real_model(state, name, **options), request_real_model(name, **options))
