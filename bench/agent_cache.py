"""Count the tokens that agents' sessions prefill while the user waits, against their new text and plain `llama-server`.

Then check that `--save-prefixes` keeps a long prefix. bench/README.md describes the method.
BENCH_CASES selects cases by a pattern, such as `prefill/gpt-oss/*/mlx` or `saved/*/mlx`.
"""

import copy
import json
import os
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from fnmatch import fnmatch
from functools import cache
from itertools import count, product
from pathlib import Path
from typing import NamedTuple

from gguf import GGUFReader

from bench.agent_scripts import AGENTS, FIRST_DAY, SCALE, Exchange, invent_session
from bench.measure import Measurement
from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.stable_prompts import PromptStabilizer
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, PartialResponse, TokenizerQuery
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.inference.prefixes import common_prefix_length
from exo_cli.engine.runner.protocol import Done, Generate, LimitCache, Memory, Step, StepText
from exo_cli.engine.store.inventory import read_gguf
from tests.e2e.cluster import Home, filter_alive, wait_until
from tests.engine.inference.llamacpp.random_gguf import write_cache_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS, require_llama_source, require_llamacpp_env
from tests.engine.inference.smollm import gguf_file
from tests.engine.runner.child_harness import RunnerProcess, plan_llamacpp
from tests.models.model_cache import read_llama_cpp_version, run_reference
from tests.support.agent_traffic import invent_text
from tests.support.prerequisites import install

TARGETS = {"claude": 1.1, "codex": 1.1, "opencode": 1.2}
CACHE_KINDS = {"qwen3.8": "recurrent", "qwen3.5": "recurrent", "gpt-oss": "sliding"}
ENGINES = ("mlx", *BACKEND_ENVS)
SESSION_CONTEXT, SAVED_CONTEXT = 65_536 // SCALE, 32_768
SPARE_BYTES = 1 << 30
TIMEOUT_SECONDS = 600


def read_template(name: str) -> str:
    """Return a chat template. At its default effort, Qwen3.8's is Qwen3.5's with the reasoning of every turn."""
    file = "openai-gpt-oss-120b.jinja" if name == "gpt-oss" else "Qwen3.5-4B.jinja"
    template = (require_llama_source() / "models" / "templates" / file).read_text()
    if name == "qwen3.8":
        condition = "loop.index0 > ns.last_query_index"
        assert template.count(condition) == 1
        return template.replace(condition, f"preserve_thinking is not false or {condition}")
    return template


def format_response(template: str, response: ChatMessage) -> str:
    """Return a response as the template's model writes it, up to and including its last token."""
    if template == "gpt-oss":
        text = f"<|channel|>analysis<|message|>{response.reasoning}<|end|><|start|>assistant<|channel|>"
        for call in response.calls:  # The model orders the header differently than its template, and adds no spaces.
            arguments = json.dumps(json.loads(call.arguments), separators=(",", ":"))
            return f"{text}commentary to=functions.{call.name} <|constrain|>json<|message|>{arguments}<|call|>"
        return f"{text}final<|message|>{response.content}<|return|>"
    text = f"{response.reasoning}\n</think>\n\n{response.content}"
    for call in response.calls:
        arguments = json.loads(call.arguments).items()
        parameters = "".join(f"<parameter={name}>\n{value}\n</parameter>\n" for name, value in arguments)
        text += f"<tool_call>\n<function={call.name}>\n{parameters}</function>\n</tool_call>"
    return f"{text}<|im_end|>"


@cache
def read_tokenizer() -> dict:
    fields = GGUFReader(gguf_file()).fields
    keys = ("pre", "tokens", "merges", "token_type", "bos_token_id", "eos_token_id")
    return {key: fields[f"tokenizer.ggml.{key}"].contents() for key in keys} | {"add_bos_token": False}


def write_model(folder: Path, name: str) -> Path:
    """Write a tiny model with SmolLM2's vocabulary, and with the template and kind of cache of a real one."""
    template = read_template(name)
    tokenizer = copy.deepcopy(read_tokenizer())
    markers = set(re.findall(r"<\|\w+\|>|</?(?:think|tool_call)>", template + "<|constrain|>"))
    markers -= set(tokenizer["tokens"])
    tokenizer["tokens"] += sorted(markers)
    tokenizer["token_type"] += [3 if "|" in marker else 4 for marker in sorted(markers)]
    if name == "gpt-oss":
        tokenizer["eos_token_id"] = tokenizer["tokens"].index("<|return|>")
    metadata = {f"tokenizer.ggml.{key}": value for key, value in tokenizer.items()}
    metadata["tokenizer.chat_template"] = template
    return write_cache_model(folder / f"{name}.gguf", CACHE_KINDS[name], context=SAVED_CONTEXT, tokenizer=metadata)


def list_words() -> list[str]:
    """Return words that SmolLM2's vocabulary holds whole."""
    tokens = read_tokenizer()["tokens"]
    return [token[1:] for token in tokens[:8000] if re.fullmatch("\u0120[a-z]{3,}", token)]


class Replayer:
    """Sends a session to a real runner, through a node's `PromptStabilizer`."""

    def __init__(self, runner: RunnerProcess, template: str) -> None:
        self._runner = runner
        self._template = template
        self._task_numbers = count()
        self._stabilizer = PromptStabilizer()

    def _run(self, params: ChatParams) -> tuple[Done, str, Memory]:
        """Return a request's result and text, and the runner's next report of its memory."""
        task_id = f"t-{next(self._task_numbers)}"
        self._runner.reports.clear()
        self._runner.send(Generate(task_id=task_id, params=params))
        done = self._runner.wait_for_done(task_id, TIMEOUT_SECONDS)
        assert done.error is None, done.error
        return done, self._runner.generated_text(task_id), self._runner.until(lambda each: isinstance(each, Memory))

    def _query(self, params: ChatParams, form: str) -> dict:
        query = {"count_only": True, "tokenizer_query": TokenizerQuery(form=form)}
        return json.loads(self._run(params.model_copy(update=query))[1])

    def tokenize(self, params: ChatParams) -> list[int]:
        return self._query(params, "tokens")["tokens"]

    def tokenize_response(self, response: ChatMessage) -> list[GeneratedToken]:
        message = ChatMessage(role="user", content=format_response(self._template, response))
        answer = self._query(ChatParams(messages=(message,), raw=True), "pieces")
        return [
            GeneratedToken(token, text=text) for token, text in zip(answer["tokens"], answer["pieces"], strict=True)
        ]

    def _list_generated_tokens(self, exchange: Exchange) -> list[GeneratedToken]:
        """Return a response's tokens up to its interruption, or to the end marker at which exo ends a single call."""
        tokens = self.tokenize_response(exchange.response)
        if exchange.is_interrupted:
            return tokens[: len(tokens) * 3 // 4]
        if not exchange.request.several_calls and tokens[-2].text == "</tool_call>":
            return tokens[:-1]
        return tokens

    def count_tokens(self, message: ChatMessage) -> int:
        """Return the tokens of a message's text and markers. The escapes that a template adds are no new text."""
        earlier = (ChatMessage(role="user", content="Hello"),)
        placeholder = message.model_copy(update={"content": "a"})
        added, n_generated = (placeholder,), 0
        if message.role == "tool":
            call = ChatMessage(role="assistant", content="", reasoning="Hm", calls=[ToolCall(id="c", name="tool0")])
            added, n_generated = (call, placeholder), len(self.tokenize_response(call))
        before, after = (len(self.tokenize(ChatParams(messages=each))) for each in (earlier, earlier + added))
        n_text = len(self.tokenize(ChatParams(messages=(message,), raw=True)))
        return after - before - n_generated - 1 + n_text

    def replay(self, exchange: Exchange) -> tuple[list[int], int, int]:
        """Return a request's prompt, how much of it was prefilled, and the runner's count of idle prefill so far.

        The response is forced: the runner resumes it from all tokens but the last, as after a migration. A token limit
        stands in for an interruption, since both leave a part of the response in the cache.
        """
        request = self._stabilizer.stabilize(exchange.request, self._template, exchange.now)
        prompt = self.tokenize(request)
        *tokens, last = output = self._list_generated_tokens(exchange)
        checkpoint = PartialResponse(request_id="r", seed=0, prompt_tokens=len(prompt), tokens=tuple(tokens))
        forced = {"checkpoint": checkpoint, "logit_bias": ((last.token_id, 100),)}
        if exchange.is_interrupted:
            forced["sampling"] = request.sampling.model_copy(update={"max_tokens": len(output)})
        done, _, memory = self._run(request.model_copy(update=forced))
        parts = [part for report in self._runner.reports if isinstance(report, Step) for part in report.texts]
        if not exchange.is_interrupted:
            _check_response(done, parts, exchange.response)
            self._stabilizer.record(request, self._template, exchange.response, done.generated_text)
        # For a resumed response, llama.cpp reports what was cached only in its progress.
        n_cached = next((part.progress.cached_tokens for part in parts if part.progress), done.usage.cached_tokens)
        while exchange.is_read and memory.idle_prefills:
            memory = self._runner.until(lambda each: isinstance(each, Memory), TIMEOUT_SECONDS)
        return prompt, len(prompt) - min(len(prompt), n_cached), memory.idle_prefilled_tokens


def _check_response(done: Done, parts: Sequence[StepText], expected: ChatMessage) -> None:
    calls = [(part.call.name, json.loads(part.call.arguments)) for part in parts if part.call]
    assert done.reason == "stop", done
    assert "".join(part.text for part in parts if part.kind == "text").strip() == expected.content
    assert calls == [(call.name, json.loads(call.arguments)) for call in expected.calls]


class Counts(NamedTuple):
    """The tokens of a session, by the event that led to each request, except `rewritten`: by what the agent changed.

    `prefilled` leaves out the rewritten tokens. `plain_traffic` has each unstabilized prompt, and its response.
    """

    prefilled: Counter[str]
    new: Counter[str]
    rewritten: Counter[str]
    n_idle_tokens: int
    plain_traffic: list[tuple[list[int], list[int]]]


def replay_session(replayer: Replayer, session: Sequence[Exchange]) -> Counts:
    counts = Counts(Counter(), Counter(), Counter(), 0, [])
    prompts, known_texts, n_idle_tokens = list[list[int]](), set[str](), 0
    for exchange in session:
        plain_prompt = replayer.tokenize(exchange.request.model_copy(update={"prompt_time": exchange.now}))
        response = [token.token_id for token in replayer.tokenize_response(exchange.response)]
        counts.plain_traffic.append((plain_prompt, response[:-1]))
        prompt, n_prefilled, n_idle_tokens = replayer.replay(exchange)

        rewrite = exchange.rewrite
        if exchange.event == "next day" and not rewrite:
            old_prompt = replayer.tokenize(exchange.request.model_copy(update={"prompt_time": FIRST_DAY}))
            rewrite = "" if old_prompt == plain_prompt else "the date in the template"
        messages = exchange.request.messages
        unknown = [each for each in messages if each.role != "assistant" and each.content not in known_texts]
        if not prompts:
            n_new, n_rewritten = len(prompt), 0
        elif not rewrite:
            n_new, n_rewritten = sum(map(replayer.count_tokens, unknown)), 0
        elif exchange.event == "compaction":  # Nothing in it is as it was.
            n_new, n_rewritten = 0, n_prefilled
        elif exchange.event == "after compaction":
            n_new, n_rewritten = 0, replayer.count_tokens(messages[-1])
        else:  # An edit near the start moves all that follows, up to the user's new message.
            n_new = replayer.count_tokens(messages[-1])
            n_rewritten = len(prompt) - n_new - max(common_prefix_length(prompt, earlier) for earlier in prompts)
        if rewrite:
            counts.rewritten[rewrite] += n_rewritten
        counts.prefilled[exchange.event] += n_prefilled - n_rewritten
        counts.new[exchange.event] += n_new
        known_texts.update(message.content for message in exchange.request.messages)
        prompts.append(prompt)
    return counts._replace(n_idle_tokens=n_idle_tokens)


def count_plain_prefilled(program: Path, model: Path, traffic: Sequence[tuple[list[int], list[int]]]) -> int:
    """Return the prompt tokens that plain `llama-server` prefills. A second, uncounted request caches each response."""
    with closing(SocketFolder()) as folder:
        argv = [program, "--model", model, "--jinja", "--host", folder.socket_path, "--threads", "1"]
        server = subprocess.Popen(argv, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        client = ServerClient(folder.socket_path)

        def is_ready() -> bool:
            with suppress(ConnectionError):
                return client.call("/health").get("status") == "ok"
            return False

        def prefill(prompt: list[int]) -> int:
            request = {"prompt": prompt, "n_predict": 1, "logit_bias": [["a", 100]]}
            return client.call("/completion", request)["timings"]["prompt_n"]

        try:
            wait_until(is_ready, "llama-server")
            n_prefilled = 0
            for prompt, response in traffic:
                n_prefilled += prefill(prompt)
                prefill(prompt + response)
        finally:
            server.kill()
            server.wait()
    return n_prefilled


def measure_prefill(label: str, folder: Path, template: str, agent: str, engine: str) -> Iterator[Measurement]:
    model = write_model(folder, template)
    card, headers = read_gguf(model, "tiny")
    fields = {"layers": card.n_layers, "context": SESSION_CONTEXT, "model_card": card}
    if engine != "mlx":
        fields |= plan_llamacpp(with_gguf_layout(card, headers), SESSION_CONTEXT)
    session = invent_session(agent, list_words())
    with RunnerProcess(cache=folder / "cache", env=BACKEND_ENVS.get(engine, dict)(), forks=False) as runner:
        name = "mlx" if engine == "mlx" else "llamacpp"
        runner.make_ready(name, model=model, **fields)
        runner.send(LimitCache(spare_bytes=(SPARE_BYTES,)))
        counts = replay_session(Replayer(runner, template), session)
    n_new = counts.new.total()
    yield Measurement(f"{label}: waited / new", counts.prefilled.total() / n_new, TARGETS[agent], False)
    yield Measurement(f"  new text, in {len(session)} requests", n_new, unit="tokens")
    for event, n_prefilled in counts.prefilled.items():
        yield Measurement(f"  beyond that: {event}", n_prefilled - counts.new[event], unit="tokens")
    for rewrite, n_tokens in counts.rewritten.items():
        yield Measurement(f"  left out: {rewrite}", n_tokens, unit="tokens")
    yield Measurement("  prefilled while idle", counts.n_idle_tokens, unit="tokens")
    program = Path(require_llamacpp_env()["EXO_LLAMA_SERVER"])
    versions = read_llama_cpp_version(program)
    plain = run_reference(count_plain_prefilled, program, model, counts.plain_traffic, versions=versions)
    yield Measurement("  plain llama-server", (plain - counts.rewritten.total()) / n_new)


@contextmanager
def start_node(folder: Path, engine: str, *options: str) -> Iterator[Home]:
    with closing(Home(folder / "home", folder / "scratch")) as home:
        home.environment |= BACKEND_ENVS.get(engine, dict)()
        home.start(*options)
        yield home


def place(home: Home, engine: str, model: Path) -> str:
    """Return the ID of a ready instance."""
    name = "mlx" if engine == "mlx" else "llamacpp"
    options = "--engine", name, "--context", SAVED_CONTEXT, "-o", "json"
    return home.exo("place", model, *options, seconds=600).ok().item["instance_id"]


def measure_saved_prefix(label: str, folder: Path, template: str, engine: str) -> Iterator[Measurement]:
    model = write_model(folder, template)
    system = {"role": "system", "content": invent_text("long", 38_000)}

    def ask(home: Home, instance_id: str, question: str) -> float:
        messages = [system, {"role": "user", "content": question}]
        reply = home.call(
            "chat", model=instance_id, messages=messages, sampling={"max_tokens": 1}, deadline_seconds=600
        )
        usage = reply["item"]["usage"]
        assert usage["prompt_tokens"] > 20_000
        return usage.get("cached_tokens", 0) / usage["prompt_tokens"]

    with start_node(folder, engine, "--save-prefixes", "2GB") as home:
        instance_id = place(home, engine, model)
        assert ask(home, instance_id, "First") == 0
        home.delete(instance_id)
        after_swap = ask(home, place(home, engine, model), "Second")
        for process in (processes := home.kill()):
            process.kill()
        wait_until(lambda: not filter_alive(processes), "the runner to end")
        home.start("--save-prefixes", "2GB")
        after_kill = ask(home, place(home, engine, model), "Third")
    yield Measurement(f"{label}: cached after a swap", after_swap, 0.95)
    yield Measurement("  after a kill", after_kill, 0.95)


def run() -> Iterator[Measurement]:
    os.environ.update(install("llama-source"))
    measures = {"prefill": measure_prefill, "saved": measure_saved_prefix}
    cases = [*product(["prefill"], CACHE_KINDS, AGENTS, ENGINES), *product(["saved"], ["qwen3.5", "gpt-oss"], ENGINES)]
    for name, *arguments in cases:
        label = "/".join((name, *arguments))
        if fnmatch(label, os.environ.get("BENCH_CASES", "*")):
            with tempfile.TemporaryDirectory() as temporary:
                yield from measures[name](label, Path(temporary), *arguments)
