"""Compare the tool calls of `exo serve` with those of `llama-server --jinja`, on one GGUF file.

Each server samples with its own defaults, and runs alone. Responses are appended to a results file, so a second run
continues the first. The exit code is 1 if exo has fewer right calls, or more false ones, on the requests that both
answered.
"""

import argparse
import json
import re
import sys
import tempfile
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import jsonschema_rs

from bench.servers import EXO, llama_server
from bench.tool_use_cases import CASES, TOOLS, Case
from tests.engine.inference.llamacpp_env import find_program
from tests.models.nodes import Node

CONTEXT_TOKENS = 4096
SERVERS = ("exo", "llama-server")
_SCHEMAS = {tool["function"]["name"]: tool["function"]["parameters"] for tool in TOOLS}


def matches(expected: object, value: object) -> bool:
    if isinstance(expected, str):
        return isinstance(value, str) and re.fullmatch(expected, value, re.IGNORECASE) is not None
    if isinstance(expected, list):
        return isinstance(value, list) and len(value) == len(expected) and all(map(matches, expected, value))
    return value == expected


def grade(case: Case, message: dict) -> str:
    """Return "right", "wrong" or "missing" if the request needs a call, else "quiet" or "false"."""
    calls = [call["function"] for call in message.get("tool_calls") or ()]
    if case.tool is None:
        return "false" if calls else "quiet"
    if not calls:
        return "missing"
    try:
        arguments = json.loads(calls[0]["arguments"])
    except ValueError:
        return "wrong"
    is_valid = [call["name"] for call in calls] == [case.tool] and jsonschema_rs.is_valid(
        _SCHEMAS[case.tool], arguments
    )
    return (
        "right"
        if is_valid and all(matches(value, arguments.get(key)) for key, value in case.arguments.items())
        else "wrong"
    )


@contextmanager
def start_server(server: str, options: argparse.Namespace) -> Iterator[tuple[str, str]]:
    """Yield a server's URL and its name for the model."""
    program = find_program("llama-server")
    assert program, "needs make llama-server"
    if server == "llama-server":
        with llama_server(program, options.model, "--jinja", "-c", CONTEXT_TOKENS, "-np", 1) as baseline:
            yield baseline.url, baseline.model
        return
    with (
        tempfile.TemporaryDirectory() as home,
        Node(EXO, Path(home), {}, options=("--llama-server", program)) as node,
    ):
        place = ("--engine", options.engine, "--context", CONTEXT_TOKENS, "--timeout", "30m")
        name = node.exo("place", options.model.absolute(), *place)["model"]
        with node.serve() as url:
            yield url, name
            with urllib.request.urlopen(f"{url}/metrics", timeout=60) as response:
                print(*re.findall("^exo_tool_call_issues_total.*", response.read().decode(), re.MULTILINE), sep="\n")


def ask(url: str, model: str, case: Case, options: argparse.Namespace) -> dict:
    """Return the response's message. A server error counts as a response without a call; a refusal is fatal."""
    body = {"model": model, "messages": [{"role": "user", "content": case.prompt}], "tools": TOOLS}
    body |= {"seed": options.seed * len(CASES) + CASES.index(case), "max_tokens": 1024 if options.think else 80}
    body |= {"chat_template_kwargs": {"enable_thinking": options.think}}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(f"{url}/v1/chat/completions", json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=3600) as response:
            return json.load(response)["choices"][0]["message"]
    except urllib.error.HTTPError as error:
        problem = f"{error.code} {error.read().decode()}"
        if error.code < 500:
            sys.exit(f"{url} refused the request: {problem}")
        return {"error": problem}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.tool_use", description=__doc__)
    parser.add_argument("model", type=Path, help="GGUF file")
    parser.add_argument("--server", choices=SERVERS, help="query only this server")
    parser.add_argument("--engine", choices=("llamacpp", "mlx"), default="llamacpp", help="exo's engine")
    parser.add_argument("--limit", type=int, default=len(CASES), metavar="N", help="use the first N requests")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--think", action="store_true", help="turn reasoning on, for up to 1,024 tokens")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results" / "tool_use.jsonl")
    options = parser.parse_args()
    options.results.parent.mkdir(exist_ok=True)
    options.results.touch()
    rows = [json.loads(line) for line in options.results.read_text().splitlines()]
    cases, messages = CASES[: options.limit], {}
    for server in SERVERS:
        label = f"exo {options.engine}" if server == "exo" else server
        run = {"model": options.model.name, "server": label, "seed": options.seed, "think": options.think}
        messages[server] = {row["prompt"]: row["message"] for row in rows if row["run"] == run}
        remaining = [case for case in cases if case.prompt not in messages[server]]
        if not remaining or options.server not in (None, server):
            continue
        with start_server(server, options) as (url, model), options.results.open("a") as results:
            for case in remaining:
                messages[server][case.prompt] = message = ask(url, model, case, options)
                print(json.dumps({"run": run, "prompt": case.prompt, "message": message}), file=results, flush=True)
                print(f"{label:21} {grade(case, message):8} {case.prompt}", flush=True)
    answered = [server for server in SERVERS if messages[server]]
    shared = [case for case in cases if all(case.prompt in messages[server] for server in answered)]
    n_calls = sum(case.tool is not None for case in shared)
    grades = {server: Counter(grade(case, messages[server][case.prompt]) for case in shared) for server in answered}
    for server, counts in grades.items():
        right = f"{counts['right']}/{n_calls} right ({counts['wrong']} wrong, {counts['missing']} missing)"
        print(f"{server:13} {right}, {counts['false']}/{len(shared) - n_calls} false")
    if len(grades) < len(SERVERS):
        return 0
    exo, baseline = grades.values()
    return int(exo["right"] < baseline["right"] or exo["false"] > baseline["false"])


if __name__ == "__main__":
    sys.exit(main())
