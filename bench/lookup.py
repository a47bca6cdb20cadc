"""Default options against `--draft none` on llama.cpp: a file edit, and prose.

A dense model and a mixture of experts have real weights. A recurrent mixture has a few layers of real width with random
weights, so a schema forces its answers. These spell each word or symbol of a real answer as one token.

Two nodes hold the same GGUF file and take turns. A ratio is the median over the pairs of responses, of the rate after
the first token. The counts of draft tokens do not depend on the machine's load.
"""

import argparse
import inspect
import json
import re
import signal
import statistics
import string
import tempfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import EXO
from bench.widened_models import write_widened_case
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.model_cache import ModelCache
from tests.models.nodes import Node

ROUNDS, MAX_TOKENS, TARGETS = 3, 160, {"edit": 1.5, "prose": 0.97}
_SOURCE = '''def load_orders(path):
    """Read one order per line, and skip empty lines."""
    orders = []
    with open(path, encoding="utf-8") as file:
        for line in file:
            if not line.strip():
                continue
            name, quantity, price = line.split(",")
            orders.append({"name": name, "quantity": int(quantity), "price": float(price)})
    return orders


def total_price(orders, discount=0.0):
    """Return the price of all orders after the discount."""
    total = sum(order["quantity"] * order["price"] for order in orders)
    return round(total * (1 - discount), 2)
'''
_EDITS = ("load_orders to read_orders", "total_price to sum_prices", "discount to rebate")
PROMPTS = {
    "edit": [f"```python\n{_SOURCE}```\n\nRename {edit}. Reply with the whole file." for edit in _EDITS],
    "prose": [
        "Write a story about a lighthouse keeper who finds a letter.",
        "Write an essay on the history of the printing press.",
        "Explain to a child why the sky is blue.",
    ],
}


Requests = dict[str, list[tuple[str, ...]]]
"""By workload: the arguments of each `exo chat`."""
REQUESTS: Requests = {workload: [(prompt,) for prompt in prompts] for workload, prompts in PROMPTS.items()}


def spell(text: str) -> str:
    """Turn each word or symbol into one character, which a byte-level vocabulary encodes as one token."""
    alphabet = string.ascii_letters + string.digits
    return "".join(alphabet[zlib.crc32(word.encode()) % len(alphabet)] for word in re.findall(r"\s*(?:\w+|\S)", text))


def list_forced_requests(folder: Path) -> Requests:
    """Return requests whose answers are forced: the edited file, and texts that are not in the prompt."""
    answers = {
        "edit": [_SOURCE.replace(*edit.split(" to ")) for edit in _EDITS],
        "prose": [inspect.getdoc(module)[:900] for module in (argparse, statistics, tempfile)],
    }
    requests: Requests = {workload: [] for workload in PROMPTS}
    for workload, prompts in PROMPTS.items():
        for index, (prompt, answer) in enumerate(zip(prompts, answers[workload], strict=True)):
            schema = folder / f"{workload}-{index}.json"
            schema.write_text(json.dumps({"const": spell(answer)[: MAX_TOKENS - 8]}))
            requests[workload].append(("--json-schema", str(schema), spell(prompt)))
    return requests


def chat(node: Node, model: str, request: Sequence[str], seed: int) -> dict[str, float]:
    return node.exo("chat", "-m", model, "--no-stdin", "--seed", seed, "--max-tokens", MAX_TOKENS, *request)["usage"]


def decode_rate(usage: dict[str, float]) -> float:
    return (usage["tokens"] - 1) / (usage["seconds"] - usage["first_token_seconds"])


def compare(workload: str, nodes: Sequence[Node], model: str, requests: Requests, rounds: int) -> Iterator[Measurement]:
    """Compare the first node, which has default options, with the second."""
    usages: dict[Node, list[dict[str, float]]] = {node: [] for node in nodes}
    for seed, request in enumerate(requests[workload] * rounds):
        for node in nodes[:: -1 if seed % 2 else 1]:
            usages[node].append(chat(node, model, request, seed))
    rates, plain_rates = (list(map(decode_rate, usages[node])) for node in nodes)
    ratio = median_ratio(rates, plain_rates)
    yield Measurement(
        f"{workload}, default / --draft none", ratio, TARGETS[workload], True, relative_spread(plain_rates)
    )
    yield Measurement(f"{workload}, --draft none", statistics.median(plain_rates), unit="tok/s")
    n_tokens, n_drafted, n_accepted = (
        sum(usage.get(key, 0) for usage in usages[nodes[0]])
        for key in ("tokens", "draft_tokens", "accepted_draft_tokens")
    )
    yield Measurement(f"{workload}, accepted drafts per 100 tokens", 100 * n_accepted / n_tokens, unit="tokens")
    yield Measurement(
        f"{workload}, wasted drafts per 100 tokens", 100 * (n_drafted - n_accepted) / n_tokens, unit="tokens"
    )


def measure(file: Path, requests: Requests, rounds: int) -> Iterator[Measurement]:
    environment = require_llamacpp_env()
    with ExitStack() as stack:
        nodes = []
        for options in ((), ("--draft", "none")):
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            nodes.append(stack.enter_context(Node(EXO, home, environment)))
            model = nodes[-1].exo("place", file.resolve(), "--engine", "llamacpp", *options)["model"]
        for workload in PROMPTS:
            yield from compare(workload, nodes, model, requests, rounds)


def run(file: Path | None = None, rounds: int = ROUNDS) -> Iterator[Measurement]:
    if file:
        yield from measure(file, REQUESTS, rounds)
        return
    with tempfile.TemporaryDirectory() as folder:
        cases = {
            "dense": (ModelCache().gguf("360m", "Q8_0"), REQUESTS),
            "experts": (ModelCache().gguf("granite-moe", "Q4_K_M"), REQUESTS),
            "recurrent": (write_widened_case(Path(folder), "nemotron_h_moe"), list_forced_requests(Path(folder))),
        }
        for name, (case_file, requests) in cases.items():
            for row in measure(case_file, requests, rounds):
                yield row._replace(what=f"{name}: {row.what}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.lookup", description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, help="a GGUF file, instead of the three models")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes too, which are daemons.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.what:55} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
