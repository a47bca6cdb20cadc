"""Slots and queue places are divided among accounts, and then among their users."""

import random

from exo_cli.engine.core.fair_share import BACKGROUND_ACCOUNT, FairQueue, select_excess

A, B, C = ("a", "1"), ("b", "1"), ("c", "1")


def make_queue(*tasks):
    queue = FairQueue[str]()
    for task_id, client in tasks:
        queue.add(task_id, client, task_id)
    return queue


def test_lone_client_is_served_in_order():
    queue = make_queue(*((f"a{number}", A) for number in range(5)))
    assert [queue.start_next() for _ in range(5)] == [f"a{number}" for number in range(5)]


def test_newcomer_gets_the_next_free_slot():
    for n_slots in (1, 2, 16):
        queue = make_queue(*((f"a{number}", A) for number in range(60)))
        running = [queue.start_next() for _ in range(n_slots)]
        queue.add("b", B, "b")
        queue.remove(running[0])
        assert queue.start_next() == "b"


def test_slots_converge_to_equal_shares_whoever_finishes():
    rng = random.Random(0)
    queue = make_queue(*((f"{client[0]}{number}", client) for client in (A, B, C) for number in range(60)))
    running = [queue.start_next() for _ in range(15)]
    for _ in range(60):
        queue.remove(running.pop(rng.randrange(15)))
        running.append(queue.start_next())
        assert [sum(task_id[0] == name for task_id in running) for name in "abc"] == [5, 5, 5]


def test_clients_that_keep_returning_do_not_starve_a_batch():
    queue, order = make_queue(*((f"a{number}", A) for number in range(9)), ("b", B), ("c", C)), ""
    for _ in range(9):
        queue.remove(task_id := queue.start_next())
        order += task_id[0]
        if task_id in {"b", "c"}:
            queue.add(task_id, (task_id, "1"), task_id)
    assert order == "abcabcabc"


def test_account_gains_nothing_by_naming_more_users():
    tasks = [(f"a{number}", ("a", str(number))) for number in range(8)] + [(f"b{number}", B) for number in range(5)]
    queue = make_queue(*tasks)
    assert queue.select_excess() == "a7"
    assert "".join(queue.start_next()[0] for _ in range(8)) == "abababab"


def test_excess_is_the_newest_item_of_the_largest_holder():
    assert select_excess({"a1": A, "a2": A, "b1": B}) == "a2"
    assert select_excess({"a1": A, "a2": A, "b1": B, "b2": B}) == "b2"
    assert select_excess({"a1": A, "a2": A, "colleague": ("a", "2"), "b1": B}) == "a2"
    assert select_excess({"own1": (), "own2": (), "a1": A}) == "own2"


def test_background_tasks_come_last_and_leave_a_slot_free():
    queue = FairQueue[str]()
    for task_id in ("b1", "b2"):
        queue.add(task_id, (BACKGROUND_ACCOUNT, "job"), task_id)
    assert queue.can_start(n_free=1), "an engine with one slot must still run the job"
    assert queue.start_next() == "b1"
    assert (queue.can_start(n_free=2), queue.can_start(n_free=1, n_spare=1)) == (True, False)
    for task_id in ("c1", "c2", "c3"):
        queue.add(task_id, ("account", "user"), task_id)
    assert queue.can_start(n_free=1)
    assert [queue.start_next() for _ in range(4)] == ["c1", "c2", "c3", "b2"]


def test_only_a_client_without_a_slot_gets_the_spare_one():
    queue = FairQueue[str]()
    for task_id in ("a1", "a2"):
        queue.add(task_id, ("account", "a"), task_id)
    queue.start_next()
    assert not queue.can_start(n_free=0, n_spare=1)
    queue.add("b1", ("account", "b"), "b1")
    assert [queue.can_start(0, 1), queue.can_start(0, 0), queue.can_start(-1, 1)] == [True, False, False]


def test_served_user_goes_behind_its_accounts_unnamed_client():
    for account in map(str, range(64)):  # Enough names that no hash seed passes by luck.
        user = (account, "user")
        queue = make_queue(("first", user), ("second", user))
        assert queue.start_next() == "first"
        queue.add("unnamed", (account,), "unnamed")
        queue.remove("first")
        assert queue.start_next() == "unnamed"
