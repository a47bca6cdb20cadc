"""The time to the first token after a new picture, through HTTP and `exo chat`, against transformers in float32.

The model is SmolVLM-256M. transformers runs in a process of its own that is already loaded, and pays for no HTTP.
"""

import base64
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from importlib.metadata import version
from pathlib import Path

from PIL import Image

from bench.measure import Measurement, median_ratio, spawn_worker

MODEL, QUESTION = "HuggingFaceTB/SmolVLM-256M-Instruct", "Describe the image briefly."
ROUNDS, TARGET, PEER = 3, 1.5, "transformers"
SIZES = {"5 tiles": (800, 200), "13 tiles": (1600, 1200)}


def draw_picture(file: Path, size: tuple[int, int]) -> None:
    """Save colored blocks that no cache has seen."""
    Image.frombytes("RGB", (8, 8), random.randbytes(3 * 8 * 8)).resize(size, Image.Resampling.NEAREST).save(file)


def run() -> Iterator[Measurement]:
    from huggingface_hub import snapshot_download

    from bench.gguf_models import post
    from bench.servers import exo_server
    from tests.support.prerequisites import TORCH, install_python_packages

    folder = Path(snapshot_download(MODEL, ignore_patterns=["onnx/*"]))
    packages = TORCH, f"transformers=={version('transformers')}", "pillow"
    python = str(install_python_packages("oracle", *packages) / "python")
    with (
        tempfile.NamedTemporaryFile(suffix=".png") as picture,
        exo_server(folder, context=2048) as server,
        spawn_worker("bench.first_picture", folder, python=python) as (_, ask_peer),
    ):

        def request(file: str) -> None:
            url = f"data:image/png;base64,{base64.b64encode(Path(file).read_bytes()).decode()}"
            content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION}]
            body = {"model": server.model, "messages": [{"role": "user", "content": content}], "max_tokens": 1}
            post(f"{server.url}/v1/chat/completions", body).read()

        chat = partial(server.nodes[0].exo, "chat", QUESTION, "--no-stdin", "--max-tokens", 1, "--image")
        sides = {"HTTP": request, "CLI": chat, PEER: lambda file: ask_peer(file)[0]}
        for label, size in SIZES.items():
            seconds = {name: list[float]() for name in sides}
            for _ in range(1 + ROUNDS):  # The first round only warms up.
                for name, ask in sides.items():
                    draw_picture(Path(picture.name), size)
                    start = time.perf_counter()
                    ask(picture.name)
                    seconds[name].append(time.perf_counter() - start)
            theirs = seconds.pop(PEER)[1:]
            yield Measurement(f"{label}, {PEER}", statistics.median(theirs), unit="s")
            for name, ours in seconds.items():
                yield Measurement(f"{label}, {name}, speed / {PEER}", median_ratio(theirs, ours[1:]), TARGET)


def run_peer(folder: str) -> None:
    """Print the first token for the picture that each line of stdin names."""
    import torch
    from transformers import AutoModelForImageTextToText, AutoProcessor

    processor = AutoProcessor.from_pretrained(folder)
    model = AutoModelForImageTextToText.from_pretrained(folder, dtype=torch.float32)
    for line in sys.stdin:
        content = [{"type": "image", "image": Image.open(line.strip())}, {"type": "text", "text": QUESTION}]
        options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
        inputs = processor.apply_chat_template([{"role": "user", "content": content}], **options)
        print(int(model.generate(**inputs, max_new_tokens=1)[0, -1]), flush=True)


if __name__ == "__main__":
    run_peer(sys.argv[1])
