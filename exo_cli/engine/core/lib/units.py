"""Quantities, as people read and write them."""

import re

_SECONDS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def seconds_of(text: str) -> int | None:
    """`90`, `90s`, `10m`, `1h` or `2d` in seconds; None when it is nothing like that, or nothing at all."""
    found = re.fullmatch(r"([0-9]{1,6})([smhd]?)", text)
    return int(found[1]) * _SECONDS[found[2]] or None if found else None


def bytes_of(text: str) -> int | None:
    """`500MB`, `2GB` or `1.5GiB` in bytes; None when it is nothing like that, or nothing at all."""
    found = re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]{1,3})?)([kMGT]?)(i?)B", text)
    if found is None:
        return None
    return int(float(found[1]) * (1024 if found[3] else 1000) ** " kMGT".index(found[2] or " ")) or None


def duration_said(seconds: int) -> str:
    """Seconds as `seconds_of` reads them: `10m`."""
    unit = next(unit for unit in reversed(_SECONDS) if seconds % _SECONDS[unit] == 0)
    return f"{seconds // _SECONDS[unit]}{unit}"


def bytes_said(value: object) -> str:
    """Bytes for people: `3.2 GiB`."""
    if not isinstance(value, int | float):
        return "-"
    size = float(value)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(size) < 1024:
            return f"{size:.0f} {unit}" if unit in {"B", "KiB"} else f"{size:.1f} {unit}"
        size /= 1024
    return f"{size:.1f} TiB"


def bias_of(text: str) -> tuple[int, float] | None:
    """`198=-100`: a token and what is added to its odds; None when it is nothing like that."""
    found = re.fullmatch(r"([0-9]{1,9})=([+-]?(?:[0-9]{1,3}(?:\.[0-9]*)?|\.[0-9]+))", text)
    return (int(found[1]), float(found[2])) if found else None
