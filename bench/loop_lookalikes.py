"""Repetitive output that a person asked for, or that makes progress. A loop detector must let all of it finish."""

import json
import random
from collections.abc import Iterator, Sequence
from typing import NamedTuple

_PRIMES = [number for number in range(2, 1000) if all(number % divisor for divisor in range(2, number))]
_LINE = "I will not talk in class, and I will always hand in my homework on time, as I have promised."


class Lookalike(NamedTuple):
    prompt: str
    text: str


def _move_disks(n_disks: int, source: str, spare: str, target: str) -> Iterator[str]:
    if n_disks:
        yield from _move_disks(n_disks - 1, source, target, spare)
        yield f"Move disk {n_disks} from peg {source} to peg {target}.\n"
        yield from _move_disks(n_disks - 1, spare, source, target)


def _fill_grid(size: int, n_steps: int) -> Iterator[str]:
    cells = [["."] * size for _ in range(size)]
    for step in range(n_steps):
        cells[step % size][step * 7 % size] = "#"
        yield "The grid now looks like this:\n" + "".join(" ".join(row) + "\n" for row in cells)


def _revise(draft: Sequence[str], sentences: Sequence[str], n_versions: int) -> Iterator[str]:
    rng = random.Random(0)
    lines = list(draft)
    for _ in range(n_versions):
        yield "Let me write it out again.\n\n" + " ".join(lines) + "\n\n"
        lines[rng.randrange(len(lines))] = rng.choice(sentences)


def make_working(sentences: Sequence[str]) -> list[Lookalike]:
    """Return output that belongs in reasoning as well as in an answer."""
    trials = [f"Is 999983 divisible by {prime}? No, it is not, so we go on to the next prime.\n" for prime in _PRIMES]
    rows = [f"| {day} | closed | no visitors were recorded | 0 | 0 |\n" for day in range(1, 366)]
    tasks = [{"id": number, "status": "pending", "owner": None, "tags": []} for number in range(500)]
    fizz = ["Fizz" * (number % 3 == 0) + "Buzz" * (number % 5 == 0) or str(number) for number in range(1, 2001)]
    return [
        Lookalike("Is 999983 prime?", "".join(trials)),
        Lookalike("Solve the Tower of Hanoi with 9 disks.", "".join(_move_disks(9, "A", "B", "C"))),
        Lookalike("Show the grid after each step.", "".join(_fill_grid(12, 12))),
        Lookalike("Write a C array of 4096 zeros.", "char table[] = {\n" + ("    " + "0x00, " * 16 + "\n") * 256),
        Lookalike("Write the 64 by 64 zero matrix as JSON.", json.dumps([[0] * 64] * 64)),
        Lookalike("Draw an empty board of 50 by 50.", (". " * 50 + "\n") * 50),
        Lookalike("Make a table with a row for each day.", "".join(rows)),
        Lookalike("Make a fixture of 500 tasks.", json.dumps(tasks, indent=2)),
        Lookalike("Play FizzBuzz up to 2000.", "\n".join(fizz)),
        Lookalike("Polish a paragraph.", "".join(_revise(sentences[:6], sentences, 5))),
        Lookalike("Polish an essay.", "".join(_revise(sentences[:30], sentences, 6))),
    ]


def make_requested() -> list[Lookalike]:
    """Return answers that are exact cycles on request."""
    return [
        Lookalike(f"Repeat this 200 times: {_LINE}", f"{_LINE}\n" * 200),
        Lookalike(f"Repeat this 500 times: {_LINE}", f"{_LINE}\n" * 500),
        Lookalike(f"Number 1000 lines that say: {_LINE}", "".join(f"{n}. {_LINE}\n" for n in range(1, 1001))),
        Lookalike("Make up a sentence, and write it 150 times.", f"{_LINE}\n" * 150),
        Lookalike("Say hello in French 5000 times.", "bonjour " * 5000),
        Lookalike("Write 'I love you' 1000 times.", "I love you\n" * 1000),
        Lookalike("Write a JSON array of 5000 nulls.", json.dumps([None] * 5000)),
    ]
