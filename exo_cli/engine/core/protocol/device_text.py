"""One-line descriptions of GPUs and reservations, for tables and replay. The CLI imports this without pydantic."""

from collections.abc import Iterable

from exo_cli.engine.core.lib.units import format_bytes, format_count
from exo_cli.engine.core.protocol import rpc


def describe_device(device: rpc.Device) -> str:
    """Describe a GPU: `NVIDIA GeForce RTX 3060, cuda, 12.0 GiB, 8.0 GiB reserved, used by mlx and llamacpp`."""
    parts = [device["name"], device["backend"], describe_capacity(device)]
    if device.get("reserved_bytes"):
        parts.append(f"{format_bytes(device['reserved_bytes'])} reserved")
    if device["engines"] and "usable_bytes" in device:
        parts.append(f"{format_bytes(device['usable_bytes'])} usable")
    parts.append(f"used by {' and '.join(device['engines'])}" if device["engines"] else "idle")
    return ", ".join(parts)


def describe_capacity(device: rpc.Device) -> str:
    """Describe a GPU's memory: `12.0 GiB`, or `24.0 GiB of RAM capped at 8.0 GiB`."""
    text = format_bytes(device["memory_bytes"]) if device["memory_bytes"] else "unknown memory"
    if device["shares_ram"]:
        text += " of RAM"
    if limit := device["max_memory_bytes"]:
        text += f" capped at {format_bytes(limit)}"
    return text


def describe_reservations(reservations: Iterable[rpc.Reservation]) -> str:
    """Describe reservations: `cpu 9.1 GiB, nvidia0 10.2 GiB (layers 0-48, experts of 26 layers in RAM)`."""
    return ", ".join(map(_describe_reservation, reservations))


def _describe_reservation(reservation: rpc.Reservation) -> str:
    start, end = reservation["layers"]
    notes = [f"layers {start}-{end}"] if end > start else []
    if n_layers := len(reservation["cpu_expert_layers"]):
        notes.append(f"experts of {format_count(n_layers, 'layer')} in RAM")
    if reservation["mapped_bytes"]:
        notes.append(f"{format_bytes(reservation['mapped_bytes'])} of experts on disk")
    text = f"{reservation['device_id']} {format_bytes(reservation['memory_bytes'])}"
    return f"{text} ({', '.join(notes)})" if notes else text
