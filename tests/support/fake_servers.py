"""Fakes of the servers that exo adopts. Each rule names its source, and `server_contract` checks them all."""

import json
import re
from contextlib import contextmanager

from tests.support.fake_chat_server import RefusalError, make_event, serve_chat

ROME = {"city": "Rome"}


def refuse_if(condition, message, status=400):
    if condition:
        raise RefusalError(status, message)


def list_schemas(body):
    return [tool["function"]["parameters"] for tool in body.get("tools", ())]


def list_arguments(body):
    return [call["function"]["arguments"] for message in body["messages"] for call in message.get("tool_calls", ())]


def count_prompt(body):
    return sum(len(message["content"].split()) for message in body["messages"])


class FakeServer:
    """Any server with Chat Completions. Its model `m` counts, repeats zeros, or asks for Rome's temperature."""

    owner, context, n_slots, parses_tools, is_loaded = "somebody", 1024, 4, True, True

    def list_routes(self):
        routes = {"/v1/chat/completions": self.chat, "/v1/completions": self.complete}
        return routes | {"/v1/models": lambda _: {"data": [self.describe_model()]}}

    def complete(self, body):
        *events, usage = self.chat(body | {"messages": [{"role": "user", "content": body["prompt"]}]})
        choices = (event["choices"][0] for event in events)
        return [*({"choices": [{"text": each.pop("delta").get("content"), **each}]} for each in choices), usage]

    def describe_model(self):
        return {"id": "m", "owned_by": self.owner, "max_model_len": self.context}

    def validate(self, body):
        """vllm#19861: the limit counts against the context."""
        n_tokens = count_prompt(body) + body.get("max_tokens", 1)
        refuse_if(n_tokens > self.context, f"maximum context length is {self.context}; you requested {n_tokens}")

    def generate(self, body, max_tokens):
        """Return the deltas and the finish reason."""
        self.is_loaded = True
        question = body["messages"][-1]["content"]
        call = {"name": "get_temperature", "arguments": ROME}
        if body.get("response_format") or body.get("format"):
            texts = [json.dumps(ROME)]
        elif "temperature in Rome" not in question:
            texts = ["0"] * 60 if "0000" in question else [f" {number}," for number in range(1, 10)]
        elif "tools" in body and self.parses_tools:
            return [{"tool_calls": [{"function": call}]}], "stop"
        else:
            texts = ["<tool_call>\n", json.dumps(call), "\n</tool_call>"]
        return [{"content": text} for text in texts[:max_tokens]], "stop" if texts[:max_tokens] == texts else "length"

    def chat(self, body):
        for arguments in list_arguments(body):  # As the real llama-server does.
            refuse_if(not arguments.endswith("}"), "Failed to parse tool call arguments as JSON", 500)
        self.validate(body)
        deltas, reason = self.generate(body, body.get("max_tokens"))
        if not body["stream"]:
            return {"choices": [{"message": deltas[0]}]}
        usage = {"prompt_tokens": count_prompt(body), "completion_tokens": len(deltas)}
        return [*(make_event(**delta) for delta in deltas), make_event(reason), {"usage": usage}]


class Vllm(FakeServer):
    owner = "vllm"

    def validate(self, body):
        """Its chat endpoint refuses tools unless the server has a parser."""
        refuse_if("tools" in body and not self.parses_tools, '"auto" tool choice requires --enable-auto-tool-choice')
        super().validate(body)


class Sglang(FakeServer):
    """The model's entry and the efforts are those of srt/entrypoints/openai/protocol.py."""

    owner = "sglang"

    def list_routes(self):
        """Its page "Native APIs" has this route, which returns the launch arguments."""
        settings = {"max_running_requests": self.n_slots, "tool_call_parser": "qwen" if self.parses_tools else None}
        return super().list_routes() | {"/get_server_info": settings}

    def validate(self, body):
        efforts = (None, "none", "minimal", "low", "medium", "high", "xhigh", "max")
        refuse_if(body.get("reasoning_effort") not in efforts, "validation error: reasoning_effort")
        refuse_if(body.get("top_k") == 0, "top_k must be -1 or at least 1")  # srt/sampling/sampling_params.py
        super().validate(body)


class LlamaSwap(FakeServer):
    """llama-server behind llama-swap, whose internal/server/api.go has the model's entry."""

    template = ""

    def list_routes(self):
        return super().list_routes() | {"/props?model=m": self.read_properties}

    def describe_model(self):
        return {"id": "m", "owned_by": "llama-swap", "status": {"value": "loaded" if self.is_loaded else "unloaded"}}

    def read_properties(self, _):
        """Its README: this route goes to the model's server, and `autoload` cannot prevent a load."""
        self.is_loaded = True
        template = {"chat_template": self.template, "chat_template_caps": {"supports_tools": self.parses_tools}}
        return {"default_generation_settings": {"n_ctx": self.context}, "total_slots": self.n_slots} | template

    def validate(self, body):
        """As the real llama-server does."""
        refuse_if(count_prompt(body) >= self.context, "request exceeds the available context size")
        refuse_if(re.search(r'"pattern": "[^^]', json.dumps(list_schemas(body))), "JSON schema conversion failed")


class LmStudio(FakeServer):
    """The lists follow its REST reference, and loading on demand its page "Idle TTL and Auto-Evict"."""

    def list_routes(self):
        return super().list_routes() | {"/api/v0/models": {"data": [{"id": "m"}]}, "/api/v1/models": self.list_models}

    def describe_model(self):
        return {"id": "m"}

    def list_models(self, _):
        instances = [{"id": "m", "config": {"context_length": self.context, "parallel": self.n_slots}}]
        return {"models": [{"type": "llm", "key": "m", "loaded_instances": instances if self.is_loaded else []}]}

    def validate(self, body):
        for schema in list_schemas(body):  # elie222/rakazo#851
            refuse_if(schema.get("type") != "object" or "properties" not in schema, "invalid_union_discriminator")

    def chat(self, body):
        return [] if count_prompt(body) >= self.context else super().chat(body)  # lmstudio-bug-tracker#2339


class Ollama(FakeServer):
    """The refusals are those of `ChatHandler` in server/routes.go, and of the types in api/types.go."""

    digest, family, version, can_think = "a1", "llama", "0.24.0", False

    def list_routes(self):
        return {
            "/v1/models": {"data": [{"id": "m"}, {"id": "embedder"}]},
            "/api/tags": lambda _: {"models": [{"name": name, "digest": self.digest} for name in ("m", "embedder")]},
            "/api/ps": lambda _: {"models": [{"name": "m", "context_length": self.context}] if self.is_loaded else []},
            "/api/version": {"version": self.version},
            "/api/show": self.show,
            "/api/chat": self.chat,
            "/api/generate": self.complete,
        }

    def complete(self, body):
        refuse_if(not body["raw"], "the template would apply")
        *events, end = self.chat(body | {"messages": [{"role": "user", "content": body["prompt"]}]})
        return [*({"response": event["message"]["content"]} for event in events), end]

    def show(self, body):
        has = {"completion": body["model"] != "embedder", "tools": self.parses_tools, "thinking": self.can_think}
        return {"capabilities": list(filter(has.get, has)), "details": {"family": self.family}}

    def chat(self, body):
        refuse_if(body.get("think") not in {None, True, False, "low", "medium", "high"}, "invalid think value")
        takes_level = self.family == "gptoss" or tuple(map(int, self.version.split("."))) >= (0, 17, 7)
        refuse_if(isinstance(body.get("think"), str) and not takes_level, "think value is not supported for this model")
        refuse_if(body.get("think") and not self.can_think, '"m" does not support thinking')
        refuse_if("tools" in body and not self.parses_tools, "m does not support tools")
        properties = [child for schema in list_schemas(body) for child in schema.get("properties", {}).values()]
        refuse_if(not all(isinstance(each, dict) for each in properties + list_arguments(body)), "cannot unmarshal")
        refuse_if(count_prompt(body) >= self.context, "the input length exceeds the context length")
        deltas, reason = self.generate(body, body["options"].get("num_predict"))
        events = [{"message": delta} for delta in deltas]
        if deltas[:32] == deltas[:1] * 32:  # `tokenRepeat` in llm/llama_server.go
            return events[:31]
        end = {"done_reason": reason, "prompt_eval_count": count_prompt(body), "eval_count": len(deltas)}
        return [*events, end] if body["stream"] else end


FAKES = {
    "ollama": Ollama,
    "llama-swap": LlamaSwap,
    "lm-studio": LmStudio,
    "vllm": Vllm,
    "sglang": Sglang,
    "openai": FakeServer,
}


@contextmanager
def serve_fake(name, **settings):
    """Yield a server like that of `serve_chat`. The attributes of its `fake` can be changed."""
    with serve_chat() as server:
        server.fake = FAKES[name]()
        vars(server.fake).update(settings)
        server.routes = server.fake.list_routes()
        yield server
