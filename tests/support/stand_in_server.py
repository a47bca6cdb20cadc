"""A server to host: `python -S stand_in_server.py PORT [FLAG...]`. It poses as vLLM, with a child as that has.

Its answer counts to the last number in the question, and continues a final assistant message. Flags:

    pace=S      seconds per token            load=S     seconds of loading, with output
    plain       pose as an unknown server    context=N  its context
    unhealthy   print and answer 503         stubborn   ignore SIGTERM
    host=IP     where it listens
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

FLAGS = dict(flag.partition("=")[::2] for flag in sys.argv[2:])
CONTEXT_TOKENS = int(FLAGS.get("context", 4096))


def list_tokens(body):
    messages = body.get("messages") or [{"role": "user", "content": f"{body['prompt']} 1000"}]
    question = [each["content"] for each in messages if each["role"] == "user"][-1]
    last = int(["3", *re.findall(r"\d+", question)][-1])
    is_continued = body.get("continue_final_message") and "plain" not in FLAGS
    n_given = len(messages[-1]["content"].split()) if is_continued else 0
    n_prompt = sum(len(each["content"].split()) for each in messages)
    return n_prompt, [f"{number} " for number in range(n_given + 1, last + 1)]


class Handler(BaseHTTPRequestHandler):
    def reply(self, status, document=None):
        self.send_response(status)
        self.end_headers()
        if document is not None:
            self.wfile.write(json.dumps(document).encode())

    def is_admitted(self):
        if "unhealthy" in FLAGS:
            print("Traceback: the model is missing", flush=True)
            self.reply(503, {})
        elif self.headers["Authorization"] != f"Bearer {os.environ['VLLM_API_KEY']}":
            self.reply(401, {})
        else:
            return True
        return False

    def do_GET(self):
        model = {"id": "counter", "owned_by": "me" if "plain" in FLAGS else "vllm", "max_model_len": CONTEXT_TOKENS}
        if self.is_admitted():
            self.reply(200 if self.path == "/v1/models" else 404, {"data": [model]})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.is_admitted():
            return
        if not body["stream"]:
            self.reply(200, {"choices": [{"message": {"content": "1"}}]})
            return
        n_prompt, whole = list_tokens(body)
        tokens = whole[: body.get("max_tokens")]
        self.reply(200)
        with suppress(ConnectionError):
            for token in tokens:
                time.sleep(float(FLAGS.get("pace", 0.002)))
                self.send_event({"choices": [{"text": token} if "prompt" in body else {"delta": {"content": token}}]})
            usage = {"prompt_tokens": n_prompt, "completion_tokens": len(tokens)}
            self.send_event({"choices": [{"finish_reason": "stop" if tokens == whole else "length"}], "usage": usage})

    def send_event(self, event):
        self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())


def exit_with(worker):
    worker.wait()
    print("the worker died", flush=True)
    os._exit(1)


def main():
    print(f"starting with the key {os.environ['VLLM_API_KEY']}", flush=True)
    if "stubborn" in FLAGS:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # Neither the process group nor the environment leads to it. Only its last argument does.
    worker_argv = [sys.executable, "-S", "-c", "import time; time.sleep(900)", f"worker-of-{FLAGS.get('tag')}"]
    worker = subprocess.Popen(worker_argv, start_new_session=True, env={} if sys.platform == "linux" else None)
    threading.Thread(target=exit_with, args=(worker,), daemon=True).start()
    loaded_at = time.monotonic() + float(FLAGS.get("load", 0))
    while time.monotonic() < loaded_at:
        print("loading", flush=True)
        time.sleep(0.2)
    ThreadingHTTPServer((FLAGS.get("host", "127.0.0.1"), int(sys.argv[1])), Handler).serve_forever()


if __name__ == "__main__":
    main()
