"""Seeded answers of a real 4-bit model are identical cold, cached, among eight streams, split, and migrated.

SmolLM2-135M gives most answers. The 1.7B model gives one batch, since only its matrices are all K-quants.
The environment variables ANSWERS and TOKENS make the test smaller or larger.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field

import openai
import pytest

from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.numerics

STREAMS, TIMEOUT_SECONDS = 8, 1800
WORKLOADS = {"135m": (STREAMS + 2, 120), "1.7b": (STREAMS, 50)}
"""The number of answers of each model, and the tokens of each answer."""
NEVER_STOP = dict.fromkeys(("0", "1", "2"), -100)
"""The control tokens of SmolLM2."""
SUBJECTS = ("a lighthouse keeper", "a dragon", "the first telescope", "a night train", "an old map")


@dataclass
class Answer:
    text: str = ""
    logprobs: list[float] = field(default_factory=list)
    cached_tokens: int = field(default=0, compare=False)


def ask(client, model, number, n_tokens, answer=None):
    """Fill `answer` as it streams. The prompts differ from their first words on, and span one to three key blocks."""
    answer = answer or Answer()
    notes = " ".join(f"Chapter {chapter} may mention {SUBJECTS[chapter % 3]}." for chapter in range(number % 7 * 4))
    messages = [
        {"role": "system", "content": f"{number}. You are a storyteller. {notes}"},
        {"role": "user", "content": f"Tell a long story about {SUBJECTS[number % len(SUBJECTS)]}."},
    ]
    options = {"seed": number, "temperature": 1, "max_tokens": n_tokens, "logprobs": True}
    options |= {"stream": True, "stream_options": {"include_usage": True}, "logit_bias": NEVER_STOP}
    for chunk in client.chat.completions.create(model=model, messages=messages, **options):
        for choice in chunk.choices:
            answer.text += choice.delta.content or ""
            answer.logprobs += [entry.logprob for entry in choice.logprobs.content] if choice.logprobs else []
    assert chunk.usage.completion_tokens == n_tokens
    answer.cached_tokens = chunk.usage.prompt_tokens_details.cached_tokens
    return answer


class Cluster:
    """A node that takes the requests, and two that hold the model. All have default options."""

    def __init__(self, new_home, file, n_tokens):
        self._n_tokens = n_tokens
        self.front, self.hosts, self._file = new_home(), {name: new_home() for name in "ab"}, file
        self.front.start(name="front")
        for name in self.hosts:
            self.start(name)
        server = self.front.spawn("serve", "--no-auto-place", "--listen", "127.0.0.1:0")
        url = wait_until(lambda: server.err.partition("serving ")[2].partition("\n")[0], "the URL")
        self.client = openai.OpenAI(base_url=url, api_key="any", max_retries=0, timeout=TIMEOUT_SECONDS)

    def start(self, name):
        self.hosts[name].start(name=name, peer=self.front)

    def close(self):
        self.client.close()
        for home in (*self.hosts.values(), self.front):
            home.close()

    def place(self, *names):
        """Replace any placement, and with it the prefix cache."""
        for instance in self.front.call("instances")["items"]:
            self.front.exo("delete", instance["instance_id"]).ok()
        options = ("--engine", "mlx", "--strategy", "pipeline", "--context", 8192)
        nodes = ("--nodes", ",".join(names), "--min-nodes", len(names))
        self.front.exo("place", self._file, *options, *nodes, seconds=TIMEOUT_SECONDS).ok()
        [self.model] = [model.id for model in self.client.models.list() if self._file.stem.lower() in model.id.lower()]

    def ask(self, number, answer=None):
        return ask(self.client, self.model, number, self._n_tokens, answer)

    def ask_together(self, n_answers):
        with ThreadPoolExecutor(STREAMS) as pool:
            return list(pool.map(self.ask, range(n_answers)))

    def ask_and_kill(self, numbers, name):
        """Kill a host once every answer has begun, and start it again."""
        answers, n_migrations = [Answer() for _ in numbers], len(self.list_migrations())
        with ThreadPoolExecutor(len(numbers)) as pool:
            futures = [pool.submit(self.ask, *each) for each in zip(numbers, answers, strict=True)]

            def have_begun():
                shortest = min(len(each.logprobs) for each in answers)
                return shortest >= self._n_tokens // 10 or any(f.done() for f in futures)

            wait_until(have_begun, "the start of every answer", TIMEOUT_SECONDS)
            self.hosts[name].kill()
            self.start(name)
            answers = [future.result() for future in futures]
        wait_until(lambda: len(self.list_migrations()) >= n_migrations + len(numbers), "a migration of each answer")
        assert all(0 < migration["tokens"] < self._n_tokens for migration in self.list_migrations())
        return answers

    def list_migrations(self):
        tasks = [record["event"].get("task", {}) for record in self.front.records()]
        return [task["migration"] for task in tasks if task.get("migration")]


@pytest.mark.model
@pytest.mark.parametrize("size", WORKLOADS)
def test_seeded_answers_are_identical(model_cache, new_home, size):
    n_answers, n_tokens = WORKLOADS[size]
    n_answers, n_tokens = int(os.environ.get("ANSWERS", n_answers)), int(os.environ.get("TOKENS", n_tokens))
    cluster, differing = Cluster(new_home, model_cache.gguf(size, "Q4_K_M"), n_tokens), {}

    def compare(condition, answers):
        differing[condition] = [number for number, answer in enumerate(answers) if answer != cold[number]]

    with closing(cluster):
        cluster.place("a")
        cold, cached = zip(*((cluster.ask(number), cluster.ask(number)) for number in range(n_answers)), strict=True)
        assert [(each.cached_tokens, len(each.logprobs)) for each in cold] == [(0, n_tokens)] * n_answers
        assert len({each.text for each in cold}) == n_answers
        assert all(each.cached_tokens for each in cached)
        compare("from the prefix cache", cached)
        cluster.place("a")
        compare(f"among {STREAMS} streams", cluster.ask_together(n_answers))
        cluster.place("a", "b")
        compare("on two nodes", cluster.ask_together(n_answers))
        cluster.place("a", "b")
        waves = [range(first, min(first + STREAMS // 2, n_answers)) for first in range(0, n_answers, STREAMS // 2)]
        killed = [cluster.ask_and_kill(numbers, "ba"[index % 2]) for index, numbers in enumerate(waves)]
        compare("with a node killed midway", [answer for wave in killed for answer in wave])
    assert not any(differing.values()), differing
