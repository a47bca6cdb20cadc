"""Build and install the packages of this repository."""

import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).parents[2]
UV = ("sh", CHECKOUT / "tools/uv.sh")


def install_example(name, directory):
    """Install the wheel of a project in examples/ without its dependencies, and return the folder to import from."""
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", directory]
    subprocess.run(build, cwd=CHECKOUT / "examples" / name, check=True, capture_output=True)
    site = directory / "site"
    options = ["--quiet", "--no-cache", "--no-deps", "--python", sys.executable, "--target", site]
    subprocess.run([*UV, "pip", "install", *options, *directory.glob("*.whl")], check=True)
    return site
