"""Inputs and outputs of `exo batch`."""

import json

from tests.e2e.cluster import wait_until

ENDLESS_ROWS = 30_000
"""The size of a job that runs until its test interrupts it."""
THINGS = ("river", "stone", "market", "winter", "engine", "garden", "paper")


def write_prompts(path, count):
    """Write and return prompts. They are sorted, so a job starts them in this order."""
    prompts = [f"{number:06}: Describe {THINGS[number % len(THINGS)]}." for number in range(count)]
    path.write_text("\n".join(prompts))
    return prompts


def count_lines(path):
    return path.read_bytes().count(b"\n") if path.exists() else 0


def read_jsonl(path):
    """Return the records of a file, except one that is still being written."""
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]]


def wait_for_answers(job, out, prompts):
    """Wait until the output of a running job has a record of each prompt."""

    def are_finished():
        assert job.process.poll() is None, job.wait()
        return set(prompts) <= {record["input"]["line"] for record in read_jsonl(out)}

    wait_until(are_finished, f"{len(prompts)} rows", 600)
