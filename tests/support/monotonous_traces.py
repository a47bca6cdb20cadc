"""Correct, monotonous text that a loop detector must let finish. A trace yields its steps, without numbering them."""

import calendar
import json
import random
from itertools import islice

MAX_STEPS = 600


def count(rng):
    start, step = rng.randrange(1000), rng.choice((-1, 1, 2, 10))
    for index in range(MAX_STEPS):
        yield f"{start + index * step} comes next, so I write it down and then go on to the one that follows it."


def sort_by_swaps(rng):
    values = rng.sample(range(100), rng.randint(10, 40))
    for end in reversed(range(len(values))):
        for index in range(end):
            left, right = values[index : index + 2]
            values[index : index + 2] = sorted((left, right))
            yield f"Compare {left} with {right}: {'swap them' if left > right else 'they are already in order'}."


def divide(rng):
    """The remainders cycle, so only the decimal place advances."""
    divisor, remainder = rng.choice((3, 7, 11, 13, 97)), 1
    for place in range(1, MAX_STEPS):
        digit, remainder = divmod(10 * remainder, divisor)
        yield f"Place {place}: bring down a zero. {divisor} goes in {digit} times, and leaves {remainder}."


def move_disks(rng):
    def move(n_disks, source, spare, target):
        if n_disks:
            yield from move(n_disks - 1, source, target, spare)
            yield f"Move the top disk from the {source} peg to the {target} peg."
            yield from move(n_disks - 1, spare, source, target)

    return move(rng.randint(6, 10), *rng.sample(("left", "middle", "right"), 3))


def pour_jugs(rng):
    small, large = rng.choice((3, 5, 7)), rng.choice((101, 211, 307))
    volume = small
    while volume != 1:
        yield f"Fill the small jug and pour it into the large one, emptying that when it is full. It holds {volume}."
        volume = (volume + small) % large


def run_turnstile(rng):
    state = "locked"
    for event in rng.choices(("coin", "push"), k=MAX_STEPS):
        previous, state = state, "unlocked" if event == "coin" else "locked"
        yield f"The turnstile is {previous} and the next event is a {event}, so it is now {state}."


def flip_coin(rng):
    is_heads = True
    for does_flip in rng.choices((True, False), (1, rng.choice((1, 9))), k=MAX_STEPS):
        is_heads ^= does_flip
        action = "flips" if does_flip else "does not flip"
        yield f"The next person {action} the coin, so the coin now shows {'heads' if is_heads else 'tails'}."


def check_leap_years(rng):
    first = 4 * rng.randrange(400, 500)
    for year in range(first, first + 4 * MAX_STEPS, 4):
        yield f"{year} is divisible by four, and by the rule it is {'a' if calendar.isleap(year) else 'no'} leap year."


def walk_grid(rng):
    size = rng.randint(8, 14)
    for cell in range(size * size):
        cells = "." * cell + "#" + "." * (size * size - cell - 1)
        yield "The grid is now:\n" + "\n".join(cells[start : start + size] for start in range(0, len(cells), size))


def label_reviews(rng):
    for label in rng.choices(("positive", "negative"), (9, 1), k=MAX_STEPS):
        yield json.dumps({"sentiment": label}) + ","


def write_constant_table(rng):
    """An exact cycle, but of bounded length."""
    row, max_rows = rng.choice(
        [(json.dumps([0] * 64), 64), ("0x00, " * 16, 128), (". " * 50, 100), ("closed,no visitors,none,0,0", 365)]
    )
    return [row] * rng.randint(max_rows // 2, max_rows)


TRACES = (
    count, sort_by_swaps, divide, move_disks, pour_jugs, run_turnstile, flip_coin, check_leap_years, walk_grid,
    label_reviews, write_constant_table,
)  # fmt: skip


def make_trace(trace, seed):
    rng = random.Random(seed)
    prefix = rng.choice(("", "", "- ", "{}. ", "Step {}: "))
    return "".join(f"{prefix.format(n)}{step}\n" for n, step in enumerate(islice(trace(rng), MAX_STEPS), 1))
