"""Image input through `exo serve` against mlx-vlm called directly: greedy answers and latency, with SmolVLM-256M.

On a CPU the library gets float32 weights and OpenBLAS, without which one image takes minutes.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import openai
from huggingface_hub import snapshot_download
from PIL import Image, ImageDraw

from bench.measure import Measurement, median_ratio
from bench.servers import exo_server
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.support.tiny_vlms import encode_image

MODEL, QUESTION, MAX_TOKENS = "HuggingFaceTB/SmolVLM-256M-Instruct", "Describe the image briefly.", 24
Answers = list[tuple[str, int, float]]
"""The text, prompt tokens and seconds for each image."""


def draw_images() -> list[str]:
    """Return a PNG and a JPEG as data URLs. Each is cut into five tiles."""
    urls = []
    for word, color, image_format in (("STOP", "red", "png"), ("HELLO", "blue", "jpeg")):
        draw = ImageDraw.Draw(image := Image.new("RGB", (800, 200), "white"))
        draw.ellipse((20, 20, 180, 180), color)
        draw.text((240, 20), word, "black", font_size=140)
        urls.append(f"data:image/{image_format};base64,{encode_image(image, image_format)}")
    return urls


def ask_library(folder: str) -> Answers:
    import mlx.core as mx
    import mlx_vlm

    model, processor = mlx_vlm.load(folder)
    if mx.default_device() == mx.cpu:
        mx.disable_compile()
        model.set_dtype(mx.float32)
        mx.eval(model.parameters())
    prompt, answers = mlx_vlm.apply_chat_template(processor, model.config, QUESTION, num_images=1), Answers()
    for url in draw_images():
        start = time.perf_counter()
        result = mlx_vlm.generate(model, processor, prompt, [url], max_tokens=MAX_TOKENS, temperature=0)
        answers.append((result.text.strip(), result.prompt_tokens, time.perf_counter() - start))
    return answers


def ask_exo(folder: str, pinned_nodes: int) -> Answers:
    with (
        exo_server(Path(folder), pinned_nodes=pinned_nodes, context=2048) as server,
        openai.OpenAI(base_url=f"{server.url}/v1", api_key="any", max_retries=0) as client,
    ):

        def ask(url: str, max_tokens: int) -> tuple[str, int, float]:
            content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION}]
            start = time.perf_counter()
            response = client.chat.completions.create(
                model=server.model,
                messages=[{"role": "user", "content": content}],
                temperature=0,
                max_tokens=max_tokens,
            )
            text = response.choices[0].message.content or ""
            return text.strip(), response.usage.prompt_tokens, time.perf_counter() - start

        ask(encode_image(Image.new("RGB", (800, 200))), 1)  # The first image loads the encoder.
        return [ask(url, MAX_TOKENS) for url in draw_images()]


def run() -> list[Measurement]:
    folder = snapshot_download(MODEL, ignore_patterns=["onnx/*"])
    with tempfile.TemporaryDirectory() as cache:
        environment = os.environ | blas_environment(Path(cache), usable_cpu_count())
        output = subprocess.check_output([sys.executable, "-m", "bench.vision", folder], env=environment)
    expected, rows = json.loads(output.splitlines()[-1]), []
    print("mlx-vlm:", expected, file=sys.stderr)
    assert expected[0][0] != expected[1][0], "equal answers would hide a shared cache"
    for label, pinned_nodes in (("one node", 0), ("two nodes", 2)):
        answers = ask_exo(folder, pinned_nodes)
        print(f"{label}:", answers, file=sys.stderr)
        n_equal = sum(list(ours[:2]) == theirs[:2] for ours, theirs in zip(answers, expected, strict=True))
        speed = median_ratio([answer[2] for answer in expected], [answer[2] for answer in answers])
        rows.append(Measurement(f"answers equal to mlx-vlm's, {label}", n_equal, len(expected), unit="images"))
        rows.append(Measurement(f"speed vs mlx-vlm, {label}", speed, 1.0))
    return rows


if __name__ == "__main__":
    print(json.dumps(ask_library(sys.argv[1])))
