"""Draw conversations, and check a prompt's token IDs against the rules that every prompt must satisfy.

This module imports no code that builds prompts. Each text is one word, which is one token. A template's markup is
learned by rendering plain conversations with Jinja. Token IDs are handled as a string with one character for each.
"""

import json
import re
from contextlib import suppress
from itertools import count, pairwise
from os.path import commonprefix
from typing import NamedTuple

from jinja2.sandbox import SandboxedEnvironment
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from exo_cli.engine.core.images import InputImage
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import ToolCall
from tests.support.conversations import TOOL

SPECIAL_TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}
WORDS = [f"W{number:02}Z" for number in range(100)]
_TAG = re.compile(r"<[^<>\s'\"{}+~]{2,40}>|\[/?[A-Z_]+\]")


class Text(NamedTuple):
    """A word, its author, and its message's rank in the prompt. A reply's words may come in any order."""

    word: str
    author: str
    rank: int
    result_rank: int = 0


class Conversation:
    """A random conversation, as a client sends it (`messages`) and with each result in its place (`tidy`).

    `requests` has the lengths of `messages` after which the model replies within the last turn.
    """

    def __init__(self, rng, *, has_images=True):
        self.messages, self.tidy, self.texts, self.requests = [], [], [], []
        self._rng, self._words, self._ranks, self._has_images = rng, iter(WORDS), count(), has_images
        if rng.random() < 0.7:
            self.say("system")
        if rng.random() < 0.1:
            self.say("assistant")
        for is_last in [False] * rng.randint(0, 1) + [True]:
            self.say("user")
            self._interrupt(0.2)
            self.requests = [len(self.messages)]
            for _ in range(rng.randint(0, 3)):
                self._call_tools()
                self._interrupt(0.4)
                self.requests.append(len(self.messages))
            if not is_last or rng.random() < 0.15:
                self.say("assistant")

    def _write(self, author, rank, result_rank=0):
        self.texts.append(Text(next(self._words), author, rank, result_rank))
        return self.texts[-1].word

    def _compose(self, role, **fields):
        rank = next(self._ranks)
        content = self._write("system" if role == "developer" else role, rank)
        if role in {"user", "tool"} and self._has_images and self._rng.random() < 0.2:
            fields["images"] = (InputImage(data=self._write(role, rank), offset=len(content)),)
        return ChatMessage(role=role, content=content, **fields)

    def say(self, role):
        self.messages.append(self._compose(role))
        self.tidy.append(self.messages[-1])

    def _interrupt(self, probability):
        while self._rng.random() < probability and len(self.texts) < 30:
            self.say(self._rng.choice(["user", "user", "system", "developer"]))

    def _call_tools(self):
        rng, rank = self._rng, next(self._ranks)
        reasoning = self._write("reasoning", rank) if rng.random() < 0.5 else None
        content = self._write("assistant", rank) if rng.random() < 0.4 else rng.choice(["", "", "\n"])
        n_calls = rng.choice([1, 1, 2, 3])
        # IDs are unique, or start again in each reply, or are all the same.
        id_format = rng.choice([f"call_{rank}_{{}}", "call_{}", "call"])
        calls = tuple(
            ToolCall(
                id=id_format.format(n),
                name=TOOL.name,
                arguments=json.dumps({"city": self._write("call", rank, rank + n + 1)}),
            )
            for n in range(n_calls)
        )
        reply = ChatMessage(role="assistant", content=content, reasoning=reasoning, calls=calls)
        has_unique_ids = id_format != "call"
        skipped = rng.choice(calls) if has_unique_ids and n_calls > 1 and rng.random() < 0.3 else None
        results = []
        self.tidy.append(reply)
        for call in calls:
            if call is skipped:
                next(self._ranks)
                self.tidy.append(ChatMessage(role="tool", content="No result.", call_id=call.id))
            else:
                results.append(self._compose("tool", call_id=call.id))
                self.tidy.append(results[-1])
        self.messages += [reply, *(rng.sample(results, len(results)) if has_unique_ids else results)]


def create_tokenizer(source):
    """Return a byte-level tokenizer with one token for each word and for each tag of a template."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE(vocab={char: index for index, char in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_tokens([*WORDS, *SPECIAL_TOKENS.values(), *sorted(set(_TAG.findall(source)))])
    return tokenizer


class PromptChecker:
    """Checks the prompts of one template. Raises ValueError if that cannot render a plain chat."""

    def __init__(self, source):
        self.tokenizer = create_tokenizer(source)
        environment = SandboxedEnvironment(trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"])
        environment.filters["tojson"] = lambda value, **_: json.dumps(value, default=list)
        self._template = environment.from_string(re.sub(r"{%-?\s*(end)?generation\s*-?%}", "", source))
        self._spaces = self._encode(" \n")
        self._word_pattern = re.compile(f"[{self._encode(''.join(WORDS))}]")

        roles = ["user", "assistant", "user", "assistant", "user"]
        chat = [{"role": role, "content": word} for role, word in zip(roles, WORDS, strict=False)]
        gaps = self._render_gaps(chat)
        if len(gaps) != len(chat) + 1:
            raise ValueError("the template cannot render a chat")
        start, _, before_question, before_reply, _, end = gaps
        n_shared = len(commonprefix([before_reply, before_question]))  # noqa: RUF071  # tokens, not paths
        user_opening = before_question[max(n_shared - 1, 0) :]
        self._user_header = commonprefix([start[::-1], user_opening[::-1]])[::-1]  # noqa: RUF071
        closed_end = self._render_gaps(chat, add_generation_prompt=False)[-1]
        generation_prompt = end.removeprefix(commonprefix([end, closed_end]))  # noqa: RUF071
        prefixes = (opening[:n] for opening in (generation_prompt, before_reply) for n in range(len(opening) + 1))
        self._assistant_header = next(each for each in prefixes if each in before_reply and each not in before_question)
        self._chat = chat

    def _encode(self, text):
        return "".join(map(chr, self.tokenizer.encode(text).ids))

    def _render_gaps(self, messages, **variables):
        """Return the tokens around the words of a conversation, in the first form that the template accepts."""
        as_parts = [turn | {"content": [{"type": "text", "text": turn["content"]}]} for turn in messages]
        with_reasoning = [{"reasoning_content": "", **turn} for turn in messages]
        variables = SPECIAL_TOKENS | {"add_generation_prompt": True, "strftime_now": lambda _: "2027-01-04"} | variables
        for form in (messages, as_parts, with_reasoning):
            for tools in ({"tools": None}, {"tools": []}):
                with suppress(Exception):
                    tokens = self._encode(self._template.render(tools | variables, messages=form))
                    if len(gaps := self._word_pattern.split(tokens)) > 1:
                        return gaps
        return []

    def _list_open_endings(self, last_author, tools):
        """Return how the template ends a prompt after a user's message or, if one came last, after a result."""
        endings = []
        for variables in ({}, {"tools": tools}):
            if gaps := self._render_gaps(self._chat, **variables):
                closed = self._render_gaps(self._chat, add_generation_prompt=False, **variables)[-1]
                endings.append(gaps[-1].removeprefix(closed) or gaps[-1])
        for arguments in ({}, "{}") if last_author == "tool" else ():
            call = {"id": "a" * 9, "type": "function", "function": {"name": TOOL.name, "arguments": arguments}}
            reply = {"role": "assistant", "content": "", "tool_calls": [call]}
            result = {"role": "tool", "content": WORDS[1], "tool_call_id": call["id"], "name": TOOL.name}
            gaps = self._render_gaps([self._chat[0], reply, result], tools=tools)
            if len(gaps) == 3:
                endings.append(gaps[-1].rpartition(self._encode(call["id"]))[2])
        return endings

    def check(self, token_ids, texts):
        """Assert that each text appears once, in order and under its author, and that the assistant's turn is open."""
        tokens = "".join(map(chr, token_ids))
        for text in texts:
            n_copies = tokens.count(self._encode(text.word))
            assert n_copies == 1 or (n_copies == 0 and text.author == "reasoning"), f"{n_copies} copies of {text}"
        found = sorted((tokens.find(self._encode(text.word)), text) for text in texts)
        # A template may put the system prompt anywhere.
        found = [(at, text) for at, text in found if at >= 0 and (text.author, text.rank) != ("system", 0)]
        self._check_order([text for _, text in found])
        for (start, first), (end, second) in pairwise(found):
            if first.rank != second.rank and (first.author != second.author or first.author == "tool"):
                assert tokens[start + 1 : end].strip(self._spaces), f"nothing separates {first} from {second}"
        for position, text in found:
            self._check_author(tokens[:position], text)
        function = {"name": TOOL.name, "description": TOOL.description, "parameters": TOOL.parameters}
        endings = self._list_open_endings(found[-1][1].author, [{"type": "function", "function": function}])
        assert tokens.endswith(tuple(endings)), "the assistant's turn is not open"

    def _check_order(self, texts):
        """Parallel calls may become sequential, so a call may also come just before its result."""
        calls = [text.word for text in texts if text.author == "call"]
        assert calls == sorted(calls)
        rank = 0
        for text in texts:
            assert rank <= text.rank or rank < text.result_rank, f"{text} is too late"
            rank = max(rank, text.rank)

    def _check_author(self, before, text):
        user_start, assistant_start = before.rfind(self._user_header), before.rfind(self._assistant_header)
        if text.author == "user":
            assert user_start > assistant_start, f"{text} is not in a user's turn"
            for tag in ("tool_response", "system_message"):
                turn = before[user_start:]
                assert turn.count(self._encode(f"<{tag}>")) <= turn.count(self._encode(f"</{tag}>")), text
        elif text.author in {"assistant", "call", "reasoning"}:
            assert assistant_start > user_start, f"{text} is not in the assistant's turn"
        else:
            assert not before.endswith(self._user_header), f"{text} reads as the user's"

    def check_prefix(self, earlier_ids, later_ids):
        """Assert that a later prompt starts with an earlier one, up to its last word."""
        earlier, later = ("".join(map(chr, ids)) for ids in (earlier_ids, later_ids))
        *_, last_word = self._word_pattern.finditer(earlier)
        assert later.startswith(earlier[: last_word.end()]), (
            f"the prefix has changed: {self.tokenizer.decode(earlier_ids)}"
        )
