"""Random-weight Z-Image models on two real nodes, through the OpenAI SDK, against mlx-vlm called directly."""

import base64
import json
import os
import subprocess
import sys

import mlx.core as mx
import numpy as np
import openai
import pytest

from exo_cli.engine.runner.blas import blas_environment
from tests.e2e.http_server import start_server
from tests.models.nodes import peak_rss_bytes
from tests.support.tiny_diffusion import pixels, write_source_image, write_z_image

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
REFERENCE = """
import json, sys, numpy
from tests.support.tiny_diffusion import library_pixels
folder, source, out, options = sys.argv[1:]
numpy.save(out, [library_pixels(folder, "a red cat", path, **json.loads(options)) for path in (None, source)])
"""


@pytest.fixture(scope="module")
def nodes(new_home):
    """The first node receives the requests, and the second runs the model."""
    home, worker = new_home(), new_home()
    home.start()
    worker.start(peer=home, name="worker")
    return home, worker


@pytest.fixture(scope="module")
def client(nodes):
    url = start_server(nodes[0])
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=600) as client:
        yield client


def place(home, folder, context_tokens):
    """Import the model, so that the worker can get it only from its peer."""
    home.exo("models", "import", folder, folder.name, seconds=120).ok()
    options = ("--nodes", "worker", "--context", context_tokens, "-o", "json")
    return home.exo("place", folder.name, *options, seconds=400).ok().item["instance_id"]


def pixel_errors(client, folder, cache):
    """Return the absolute differences from the library for a generation and an edit."""
    source, out = write_source_image(folder.parent / "source.png"), folder.parent / "reference.npy"
    sampling = {"seed": 7, "steps": 3}
    request = {"model": folder.name, "prompt": "a red cat", "size": "64x64", "extra_body": sampling}
    responses = (client.images.generate(**request), client.images.edit(image=source, **request))
    images = np.array([pixels(base64.b64decode(response.data[0].b64_json)) for response in responses], int)
    assert min(image.std() for image in images) > 10, "blank images would match trivially"
    # Runners preload OpenBLAS, which rounds differently from the BLAS that comes with MLX.
    command = [sys.executable, "-c", REFERENCE, folder, source, out, json.dumps(sampling | {"width": 64, "height": 64})]
    subprocess.run(command, env=os.environ | blas_environment(cache, 1), check=True, timeout=600)
    return np.abs(images - np.load(out))


def test_routes_match_the_library(nodes, client, cache, tmp_path):
    home, folder = nodes[0], write_z_image(tmp_path / "tiny", mx.bfloat16)
    place(home, folder, 512)
    assert not pixel_errors(client, folder, cache).any()
    with pytest.raises(openai.BadRequestError, match="not a PNG"):
        client.images.edit(model="tiny", prompt="a", image=b"text")
    remote = home.exo("image", "a", "--size", "64x64", "--out", tmp_path / "a.png", seconds=120).ok()
    assert "decoding image" in remote.err

    stream = client.images.generate(model="tiny", prompt="a", size="64x64", n=2, stream=True, extra_body={"steps": 2})
    assert [event.type for event in stream] == ["image_generation.completed"] * 2
    home.exo("delete", "tiny").ok()


@pytest.mark.skipif(sys.platform != "linux", reason="needs the CPU kernels and /proc")
def test_cpu_kernels_and_peak_memory(nodes, client, cache, tmp_path):
    (home, worker), folder = nodes, write_z_image(tmp_path / "large", mx.bfloat16, n_heads=48)
    instance_id = place(home, folder, 256)
    error = pixel_errors(client, folder, cache).mean()
    assert 0 < error < 1
    client.images.generate(model="large", prompt="a", size="256x256", extra_body={"steps": 2})
    peak = max(map(peak_rss_bytes, worker.runner_processes()))
    reserved = home.call("state")["item"]["instances"][instance_id]["shards"][0]["memory_bytes"]
    assert peak <= reserved
