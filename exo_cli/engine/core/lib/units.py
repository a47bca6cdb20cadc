"""Parsing and formatting of durations, byte sizes and logit biases."""

import re
from typing import Any

_SECONDS_PER_UNIT = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def parse_duration(text: str) -> int | None:
    """Parse `90`, `90s`, `10m`, `1h` or `2d` into seconds. Return None if the duration is invalid or zero."""
    match = re.fullmatch(r"([0-9]{1,6})([smhd]?)", text)
    if match is None:
        return None
    count, unit = match.groups()
    return int(count) * _SECONDS_PER_UNIT[unit] or None


def parse_bytes(text: str) -> int | None:
    """Parse `500MB`, `2GB` or `1.5GiB` into bytes. Return None if the size is invalid or zero."""
    match = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,3})?)([kMGT]?)(i?)B", text)
    if match is None:
        return None
    number, prefix, binary_marker = match.groups()
    base = 1024 if binary_marker else 1000
    exponent = ("", "k", "M", "G", "T").index(prefix)
    return int(float(number) * base**exponent) or None


def parse_token_count(value: Any) -> Any:
    """Convert a text such as `8192` or `32k` to a number. Return any other value unchanged."""
    match = re.fullmatch(r"([0-9]{1,9})([kK]?)", str(value))
    return int(match[1]) * (1024 if match[2] else 1) if match else value


def format_duration(seconds: int) -> str:
    """Format a duration in the largest unit that divides it, e.g. `10m`. Inverse of `parse_duration`."""
    unit = next(unit for unit in reversed(_SECONDS_PER_UNIT) if seconds % _SECONDS_PER_UNIT[unit] == 0)
    return f"{seconds // _SECONDS_PER_UNIT[unit]}{unit}"


def format_elapsed(seconds: float) -> str:
    """Format a measured duration, e.g. `4.2 s`, `3 min 5 s` or `2 h 10 min`."""
    minutes, rest = divmod(round(seconds), 60)
    if not minutes:
        return f"{seconds:.1f} s"
    return f"{minutes} min {rest} s" if minutes < 60 else f"{minutes // 60} h {minutes % 60} min"


def format_latency(seconds: float | None) -> str:
    """Format a measured duration that may be short, e.g. `12 ms` or `4.2 s`. Return `-` for None."""
    if seconds is None:
        return "-"
    return f"{1000 * seconds:.0f} ms" if seconds < 0.9995 else format_elapsed(seconds)


def format_bytes(value: object) -> str:
    """Format a byte count in binary units, e.g. `3.2 GiB`. Return `-` for a non-numeric value."""
    if not isinstance(value, int | float):
        return "-"
    size = float(value)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(size) < 1024:
            return f"{size:.0f} {unit}" if unit in {"B", "KiB"} else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def format_bit_rate(bytes_per_second: float) -> str:
    """Format a throughput in the units of network links, e.g. `940 Mbit/s`."""
    megabits = bytes_per_second * 8 / 1e6
    if megabits < 0.9995:  # The thresholds are where three digits would round up to 1000.
        return f"{megabits * 1000:.3g} kbit/s"
    return f"{megabits:.3g} Mbit/s" if megabits < 999.5 else f"{megabits / 1000:.3g} Gbit/s"


def parse_logit_bias(text: str) -> tuple[int, float] | None:
    """Parse `TOKEN_ID=BIAS`, e.g. `198=-100`. Return None if the text is invalid."""
    match = re.fullmatch(r"([0-9]{1,9})=([+-]?(?:[0-9]{1,3}(?:\.[0-9]*)?|\.[0-9]+))", text)
    return (int(match[1]), float(match[2])) if match else None


def format_count(count: int, noun: str) -> str:
    """Format a count with a regular noun: `1 message`, `2 messages`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
