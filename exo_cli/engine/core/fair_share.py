"""Hierarchical fair sharing: equally among accounts, and within an account equally among its users.

An account therefore gains nothing by naming more users. A client is one user of an account. A slot is a place in a
runner's batch, which one running request occupies.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import count
from typing import Annotated

from pydantic import Field

ClientId = tuple[Annotated[str, Field(max_length=32)], ...]
"""Opaque IDs of an account and of one of its users. It is empty for a node's own requests."""
MAX_WAITING_TASKS = 64
MLX_SLOTS = 16
"""Up to this batch size, a decode step takes little longer than for a single request."""
BACKGROUND_ACCOUNT = "background"
"""The account that all background requests share. It gets the slots that nobody else wants."""
DECODE_SECONDS_PER_PREFILL_SECOND = 0.5
"""Other clients' streams get a third of the time. Prefill gets the rest, and loses some of it to the interruptions."""


def _get_account(client: ClientId) -> ClientId:
    return client[:1]


def _list_levels(client: ClientId) -> tuple[ClientId, ClientId]:
    """Return the keys of a client at both levels of the hierarchy: its account, and the client itself."""
    return _get_account(client), client


def is_background(client: ClientId) -> bool:
    """Return whether a client gets only the slots that nobody else wants."""
    return _get_account(client) == (BACKGROUND_ACCOUNT,)


def _count_by_level(clients: Iterable[ClientId]) -> Counter[ClientId]:
    """Count the occurrences of each account and of each client."""
    return Counter(level for client in clients for level in set(_list_levels(client)))


def select_excess[T](holders: Mapping[T, ClientId]) -> T:
    """Return the item to drop when there are too many. `holders` maps each item to its client, oldest item first.

    Take the account with the most items, then that account's client with the most items, then that client's newest
    item. In a tie, the account or client with the newest item is taken.
    """
    n_items_by_account_or_client = _count_by_level(holders.values())
    newest_first = list(holders)[::-1]  # `max` returns the first of equal values, so this order breaks the ties.
    accounts = (_get_account(holders[item]) for item in newest_first)
    largest_account = max(accounts, key=lambda account: n_items_by_account_or_client[account])
    account_items = (item for item in newest_first if _get_account(holders[item]) == largest_account)
    return max(account_items, key=lambda item: n_items_by_account_or_client[holders[item]])


class ClientRotation:
    """The round-robin order of the accounts and clients that have work. The lowest turn number goes first."""

    def __init__(self) -> None:
        self._turns: dict[ClientId, int] = {}
        self._next_turn = count()

    def update(self, clients: Iterable[ClientId], served: ClientId | None = None) -> None:
        """Rebuild the order for the `clients` that have work now, and drop all others.

        Known accounts and clients keep their turn, and new ones go to the back. Then `served`, the client that just had
        its turn, goes to the very back with its account.
        """
        turns: dict[ClientId, int] = {}
        for client in clients:
            for key in (_get_account(client), client):  # An account's key is the first part of its clients' IDs.
                turns[key] = self._turns[key] if key in self._turns else next(self._next_turn)
        if served is not None:
            for key in _list_levels(served):
                if key in turns:  # This account or client still has work.
                    turns[key] = next(self._next_turn)
        self._turns = turns

    def __contains__(self, client: ClientId) -> bool:
        return client in self._turns

    def rank(self, client: ClientId) -> tuple[int, int]:
        """Return a client's sort key: the turn of its account, and its own."""
        return self._turns[_get_account(client)], self._turns[client]


class FairQueue[T]:
    """Tasks that wait for a slot, and those that hold one.

    A free slot goes to the client that holds the fewest, round-robin among equals. A client's tasks keep their order.
    Background tasks come last.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, ClientId] = {}
        self._running: dict[str, ClientId] = {}
        self._waiting_values: dict[str, T] = {}
        self._rotation = ClientRotation()

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._waiting

    def add(self, task_id: str, client: ClientId, value: T) -> None:
        self._waiting[task_id] = client
        self._waiting_values[task_id] = value
        self._update_rotation()

    def select_excess(self) -> str:
        """Return the newest waiting task of the client that has the most."""
        return select_excess(self._waiting)

    def can_start(self, n_free: int, n_spare: int = 0) -> bool:
        """Return whether the next waiting task may start.

        `n_free` is the number of regular slots minus the number of running tasks. `n_spare` extra slots are reserved
        for clients that have no running task. While a spare slot is in use, `n_free` is negative.
        """
        client = self._waiting[self._select_next()]
        if is_background(client):
            # Keep one slot free for a foreground request that may arrive, unless the runner would otherwise be idle.
            n_kept_free = 1 if self._running else 0
            return n_free > n_kept_free
        has_running_task = client in self._running.values()
        if has_running_task:
            return n_free > 0
        return n_free + n_spare > 0

    def _select_next(self) -> str:
        """Return the ID of the waiting task to start next.

        Foreground tasks come first. Then accounts are compared, and then clients: the one with the fewest slots wins,
        and the round-robin turn breaks a tie.
        """
        n_slots = _count_by_level(self._running.values())

        def sort_key(task_id: str) -> tuple[bool, int, int, int, int]:
            client = self._waiting[task_id]
            account_turn, client_turn = self._rotation.rank(client)
            return is_background(client), n_slots[_get_account(client)], account_turn, n_slots[client], client_turn

        return min(self._waiting, key=sort_key)

    def start_next(self) -> T:
        """Start the next waiting task and return its value. The task keeps its slot until `remove` is called."""
        task_id = self._select_next()
        self._running[task_id] = self._waiting.pop(task_id)
        self._update_rotation(self._running[task_id])
        return self._waiting_values.pop(task_id)

    def remove(self, task_id: str) -> None:
        """Remove a task, whether it is waiting or running. Unknown IDs are ignored."""
        self._waiting.pop(task_id, None)
        self._waiting_values.pop(task_id, None)
        served_client = self._running.pop(task_id, None)  # None if the task was not running.
        # The served client goes to the back of the round-robin order. Otherwise it would stay ahead of the clients that
        # arrived while its task was running.
        self._update_rotation(served=served_client)

    def _update_rotation(self, served: ClientId | None = None) -> None:
        self._rotation.update((*self._running.values(), *self._waiting.values()), served)
