"""`exo image` with a tiny Z-Image model from a fake hub. `tests/clients/test_images.py` covers the HTTP routes."""

import signal

import numpy as np
import pytest

pytest.importorskip("PIL")

from exo_cli.engine.core.errors import ExitCode
from tests.e2e.cluster import wait_until
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiny_diffusion import library_pixels, pixels, write_z_image

pytestmark = pytest.mark.long
MODEL = "org/tiny"


@pytest.mark.timeout(400)
def test_image_command_places_generates_and_cancels(new_home, tmp_path):
    home, folder, out = new_home(), write_z_image(tmp_path / "model"), ("--out", tmp_path / "dog.png")
    files = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*.*")}
    with serve_hub(FakeHub(files=files)) as hub:
        home.environment["HF_ENDPOINT"] = hub.url
        home.start()
        options = ("-m", MODEL, "--size", "64x64", "--steps", 2, "--count", 2, "--seed", 1, "-o", "json")
        result = home.exo("image", *options, *out, stdin="a dog\n", seconds=300).ok()
    assert result.items == [{"path": str(tmp_path / f"dog-{i}.png"), "seed": i, "model": MODEL} for i in (1, 2)]
    assert (tmp_path / "dog-1.png").stat().st_mode & 0o777 == 0o600
    expected = library_pixels(folder, "a dog", seed=2, width=64, height=64, steps=2).astype(int)
    # The runner uses another BLAS than this process.
    assert np.abs(pixels((tmp_path / "dog-2.png").read_bytes()) - expected).max() <= 1 < expected.std()

    home.exo("image", "a", "--out", tmp_path / "absent/a.png").failed(ExitCode.USAGE, "not a writable directory")
    home.exo("image", "a", "--edit", __file__, *out).failed(ExitCode.BAD_DATA, "not a PNG, JPEG or WebP image")

    def start_long_request():
        command = home.spawn("image", "a", "--size", "256x256", "--steps", 200, "--count", 10, *out)
        wait_until(lambda: "generating image 1 of 10" in command.err, "progress")
        return command

    start_long_request().process.send_signal(signal.SIGINT)
    command = start_long_request()  # The engine has one slot, so this starts only after the cancellation.
    home.exo("delete", MODEL).ok()
    command.wait().failed(ExitCode.BAD_STATE, "deleted")
