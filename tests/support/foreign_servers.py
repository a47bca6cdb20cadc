"""Real Ollama and llama-server processes, each on a machine of a namespace LAN."""

import os
import shlex
import shutil
import signal
import urllib.error
import urllib.request
from contextlib import suppress

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import enter_namespace
from tests.engine.inference.llamacpp_env import require_llamacpp_env

CONTEXT_TOKENS, LLAMA_SLOTS, KEY = 1024, 4, "the-key-of-the-pc"
_TOOL_PROMPT = 'Call a tool as <tool_call>\n{"name": NAME, "arguments": ARGUMENTS}\n</tool_call>. The tools: '
OLLAMA_TEMPLATE = (
    "{{ if .Tools }}<|im_start|>system\n" + _TOOL_PROMPT + "{{ .Tools }}<|im_end|>\n{{ end }}"
    '{{ range .Messages }}<|im_start|>{{ if eq .Role "tool" }}user{{ else }}{{ .Role }}{{ end }}\n{{ .Content }}'
    '{{ if .ToolCalls }}<tool_call>\n{{ range .ToolCalls }}{"name": "{{ .Function.Name }}", '
    '"arguments": {{ .Function.Arguments }}}{{ end }}\n</tool_call>{{ end }}<|im_end|>\n{{ end }}'
    "<|im_start|>assistant\n"
)
JINJA_TEMPLATE = (
    "{% if tools %}<|im_start|>system\n" + _TOOL_PROMPT + "{{ tools | tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ 'user' if m.role == 'tool' else m.role }}\n{{ m.content or '' }}"
    '{% for call in m.tool_calls or [] %}<tool_call>\n{"name": "{{ call.function.name }}", '
    '"arguments": {{ call.function.arguments | tojson }}}\n</tool_call>{% endfor %}<|im_end|>\n{% endfor %}'
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


class ForeignServer:
    """`kind` is ollama or llama-server. It serves a GGUF file as `small`, on one thread. llama-server needs `KEY`."""

    port = 11434

    def __init__(self, kind, machine, gguf, context=CONTEXT_TOKENS, n_slots=LLAMA_SLOTS):
        self.kind, self.machine, self.url = kind, machine, f"http://{machine.ip}:{self.port}"
        if kind == "llama-server":
            machine.environment |= require_llamacpp_env() | {"OMP_NUM_THREADS": "1"}
            self._command = [machine.environment["EXO_LLAMA_SERVER"], "-m", gguf, "--alias", "small", "-t", 1]
            self._command += ["-c", context * n_slots, "-np", n_slots, "--api-key", KEY]
            self._command += [
                "--host",
                machine.ip,
                "--port",
                self.port,
                "--device",
                "none",
                "--chat-template",
                JINJA_TEMPLATE,
            ]
            self.start()
            return
        if not (program := shutil.which(os.environ.get("OLLAMA", "ollama"))):
            pytest.skip("not run: needs the ollama program")
        machine.environment |= {"OLLAMA_HOST": self.url, "OLLAMA_CONTEXT_LENGTH": str(context)}
        machine.environment |= {"OLLAMA_NO_CLOUD": "1", "OLLAMA_MODELS": str(machine.path / "ollama"), "NO_PROXY": "*"}
        self._command = [program, "serve"]
        self.start()
        modelfile = machine.path / "Modelfile"
        modelfile.write_text(f'FROM {gguf.resolve()}\nPARAMETER num_thread 1\nTEMPLATE """{OLLAMA_TEMPLATE}"""')
        machine.shell(shlex.join([program, "create", "small", "-f", str(modelfile)]), 600).ok()

    def start(self):
        self.running = self.machine.spawn_shell(f"exec {shlex.join(map(str, self._command))}")
        wait_until(self._is_ready, self.kind, 300)

    def _is_ready(self):
        assert self.running.process.poll() is None, self.running.err
        with suppress(OSError):
            return self.fetch("/v1/models")

    def fetch(self, route, data=None):
        headers = {"Authorization": f"Bearer {KEY}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + route, data, headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with enter_namespace(self.machine.namespace), opener.open(request, timeout=300) as response:
                return response.read()
        except urllib.error.HTTPError as error:  # A loading server answers 503, and the error holds its connection.
            error.close()
            raise

    def kill(self):
        self.machine.signal_all(signal.SIGKILL)
        self.running.wait()

    def adopt(self, home, *options):
        """Adopt the model on a node, and return its instance."""
        return (
            home.exo("adopt", self.url, "--api-key-file", "-", "-o", "json", *options, stdin=KEY, seconds=600).ok().item
        )
