"""Locate llama.cpp's programs: those that `make llama-server` builds, or the build that LLAMACPP_PREFIX names."""

import functools
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from exo_cli.engine.system.software.llama_server import find_rpc_server, read_version
from tests.support.system_requirements import skip_for_lack_of

BUILT_PREFIX = Path(__file__).parents[3] / "build" / "llama.cpp"


def find_program(name):
    """Return a llama.cpp program from LLAMACPP_PREFIX, or else from the project's build, or None."""
    prefixes = filter(None, (os.environ.get("LLAMACPP_PREFIX"), BUILT_PREFIX))
    found = (shutil.which(Path(prefix, "bin", name)) for prefix in prefixes)
    return next((Path(program) for program in found if program), None)


def require_program(name):
    """Like `find_program`, but skip the test if the program is missing."""
    return find_program(name) or skip_for_lack_of("make llama-server")


def require_llamacpp_env():
    """Return environment variables that select `llama-server` and hide its GPUs, or skip the test if it is missing."""
    program = require_program("llama-server")
    return {"EXO_LLAMA_SERVER": str(program), "GGML_VK_VISIBLE_DEVICES": "", "CUDA_VISIBLE_DEVICES": ""}


def require_build(number):
    """Skip the test even in CI if `llama-server` is older than a build."""
    if not read_version(require_program("llama-server")).is_at_least(number):
        pytest.skip(f"not run: needs llama.cpp b{number} or later, in LLAMACPP_PREFIX")


def require_llama_source():
    """Return llama.cpp's source tree, which has real templates and vocabularies, or skip the test."""
    if not (folder := os.environ.get("LLAMA_CPP_SOURCE")):
        pytest.skip("not run: needs LLAMA_CPP_SOURCE, which the marker needs('llama-source') sets")
    return Path(folder).absolute()


def require_rpc_env():
    """Like `require_llamacpp_env`, but skip the test even in CI unless the build has an RPC server."""
    if not (program := find_program("llama-server")) or not find_rpc_server(program):
        pytest.skip("not run: needs llama.cpp built with -DGGML_RPC=ON, in LLAMACPP_PREFIX")
    return require_llamacpp_env()


def require_lavapipe_env():
    """Like `require_llamacpp_env`, with two software Vulkan devices."""
    if sys.platform != "linux":
        pytest.skip("not run: lavapipe needs Linux")
    folders = (prefix / "share/vulkan/icd.d" for prefix in (BUILT_PREFIX / "vulkan", Path("/usr")))
    if not (driver := next((file for folder in folders for file in folder.glob("lvp_icd*.json")), None)):
        skip_for_lack_of("make llama-server")
    devices = {"VK_DRIVER_FILES": str(driver), "GGML_VK_VISIBLE_DEVICES": "0,0"}
    if not _finds_lavapipe(require_program("llama-server"), str(driver)):
        if os.environ.get("LLAMACPP_PREFIX"):
            pytest.skip("not run: needs a build with Vulkan in LLAMACPP_PREFIX")
        skip_for_lack_of("make llama-server")
    # Compiling the default shaders takes minutes.
    simple_shaders = {f"GGML_VK_DISABLE_{feature}": "1" for feature in ("COOPMAT", "FUSION", "F16")}
    cache = {"MESA_SHADER_CACHE_DIR": str(Path(__file__).parents[3] / "build" / "test-shaders")}
    return require_llamacpp_env() | devices | simple_shaders | cache | {"LP_NATIVE_VECTOR_WIDTH": "128"}


@functools.cache
def _finds_lavapipe(program, driver):
    environment = os.environ | {"VK_DRIVER_FILES": driver, "GGML_VK_VISIBLE_DEVICES": "0"}
    return b"llvmpipe" in subprocess.check_output([program, "--list-devices"], env=environment)


def wrap_program(folder, env, script):
    """Return `env` with a shell script in place of llama-server, which the script can call as `real`."""
    wrapper = folder / "llama-server"
    wrapper.write_text(f'#!/bin/sh\nreal() {{ {shlex.quote(env["EXO_LLAMA_SERVER"])} "$@"; }}\n{script}\n')
    wrapper.chmod(0o755)
    return env | {"EXO_LLAMA_SERVER": str(wrapper)}


BACKEND_ENVS = {"llamacpp": require_llamacpp_env}
"""The environment of each engine that needs one."""
