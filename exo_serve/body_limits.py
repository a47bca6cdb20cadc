"""Bound the memory of request bodies, singly and in total, before they are parsed."""

from exo_cli.api import MAX_VALUES, UnavailableError, UsageError

# The node accepts RPC lines of up to 16 MiB, and ASCII-escaped JSON can triple the size of a text.
MAX_BODY_BYTES = 16 << 20
MAX_BODY_OBJECTS = 50_000
"""Each may become a pydantic model and a message, which take over a kilobyte."""
BUDGET_BYTES = 4 * MAX_BODY_BYTES
_SCAN_BYTES = 64 << 10
_NUMBERS_PER_VALUE = 4
"""Numbers in an array count less, because a batch of token IDs reaches the node as several requests."""
_DIGITS_TO_ZERO = bytes.maketrans(b"123456789", b"0" * 9)


class BodyBudget:
    """The total size of the bodies of all open requests, including unfinished uploads.

    A body gets at most half of the free room, so large ones leave room for smaller ones. Guests can fill only half of
    the budget, which leaves room for an owner's largest body.
    """

    def __init__(self) -> None:
        self._sizes = dict[object, int]()

    def reserve(self, request: object, size_bytes: int, *, is_guest: bool) -> None:
        """Raise a request's reservation to `size_bytes`. Raises an ExoError with code `too_large` or `busy`."""
        if size_bytes > MAX_BODY_BYTES:
            raise UsageError(f"request body exceeds {MAX_BODY_BYTES} bytes", code="too_large")
        reserved_bytes = self._sizes.get(request, 0)
        if size_bytes <= reserved_bytes:
            return
        capacity_bytes = BUDGET_BYTES // 2 if is_guest else BUDGET_BYTES
        free_bytes = capacity_bytes - sum(self._sizes.values()) + reserved_bytes
        if size_bytes > free_bytes // 2:
            raise UnavailableError("the server holds too many large requests; try again later", code="busy")
        self._sizes[request] = size_bytes

    def release(self, request: object) -> None:
        self._sizes.pop(request, None)


def weigh_json(data: bytes) -> int:
    """Return the size to reserve for JSON. One at the limit of values or objects counts like the largest body.

    Raises UsageError if it exceeds either limit.
    """
    unescaped = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    n_values, n_objects, n_quotes = 1, 0, 0
    for start in range(0, len(unescaped), _SCAN_BYTES):
        parts = unescaped[start : start + _SCAN_BYTES].split(b'"')
        structure = b'"'.join(parts[n_quotes % 2 :: 2])  # Every other part is inside a string.
        n_quotes += len(parts) - 1
        n_objects += structure.count(b"{")
        # A value follows each comma, and the opening bracket of each container that is not empty.
        n_values += sum(map(structure.count, (b",", b"[", b"{"))) - sum(map(structure.count, (b"[]", b"{}")))
        n_numbers = structure.translate(_DIGITS_TO_ZERO, delete=b" \t\r\n").count(b"0,0")
        n_values -= n_numbers - n_numbers // _NUMBERS_PER_VALUE
    size_bytes = len(data)
    for count, limit, noun in ((n_values, MAX_VALUES, "values"), (n_objects, MAX_BODY_OBJECTS, "objects")):
        if count > limit:
            raise UsageError(f"the request contains more than {limit} {noun}", code="bad_request")
        size_bytes = max(size_bytes, MAX_BODY_BYTES * count // limit)
    return size_bytes
