"""Check a llama.cpp build before it is installed: it must run, find its GPUs and pass the self-test on each."""

import os
import sys
from dataclasses import replace
from pathlib import Path

import trio

from exo_cli.engine.core.errors import FailedError, UsageError
from exo_cli.engine.rpc.handlers.self_test import run_llamacpp_trials
from exo_cli.engine.system.gpu.device_inventory import DeviceInventory, discover_devices
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.llama_server import AUTO, SERVER_NAME, choose_build, run_listing

_GPU_LIBRARIES = {"cuda": "libggml-cuda.so", "rocm": "libggml-hip.so", "vulkan": "libggml-vulkan.so"}
_LOAD_LIBRARY = (sys.executable, "-I", "-c", "import ctypes, sys; ctypes.CDLL(sys.argv[1])")


class UnfitBuildError(Exception):
    """A build does not work on this machine. The message gives the cause."""


def check_build(folder: Path, backend: str, options: NodeOptions) -> list[str]:
    """Test a build on the CPU and on the GPUs that a node with `options` would use, and return their IDs.

    Raises:
        UnfitBuildError: The check failed. The message omits `folder`, which may be temporary.
    """
    try:
        return _test_devices(folder, backend, options)
    except (FailedError, UsageError) as error:
        raise UnfitBuildError(error.message.replace(f"{folder}/", "")) from None


def _test_devices(folder: Path, backend: str, options: NodeOptions) -> list[str]:
    """Check that a build runs, finds its GPUs and passes the self-test. Return the IDs of the tested devices."""
    if not os.access(folder / SERVER_NAME, os.X_OK):
        raise FailedError(f"it has no executable {SERVER_NAME}")
    build = choose_build(str(folder / SERVER_NAME))
    assert build is not None, "a named program is found, or raises"
    if build.fault:
        raise FailedError(build.fault)
    if not build.devices and _must_find_gpu(backend):
        raise FailedError(_explain_missing_gpu(folder, backend))

    inventory = discover_devices(replace(options, llama_server=str(build.program), client=False))
    if backend != "cpu" and not options.devices:  # A user who chose the devices may leave a GPU out on purpose.
        _check_keeps_discrete_gpu(inventory, options)

    llamacpp_names = {gpu.device_id: gpu.llamacpp_name for gpu in inventory.gpus if gpu.llamacpp_name}
    for trial in trio.run(run_llamacpp_trials, llamacpp_names, inventory.environment):
        if trial["status"] != "ok":
            raise FailedError(f"the self-test failed on {trial['device']}: {trial['detail']}")
    return ["cpu", *llamacpp_names]


def _must_find_gpu(backend: str) -> bool:
    """A Mac has no other archive. So it may use that one on the CPU, unless its current build drives the GPU."""
    if backend != "metal":
        return backend != "cpu"
    current_build = choose_build(AUTO)
    return current_build is not None and bool(current_build.devices)


def _check_keeps_discrete_gpu(new_inventory: DeviceInventory, options: NodeOptions) -> None:
    """Raise FailedError if the new build finds no discrete GPU, although the current build does."""
    if _list_usable_discrete_gpus(new_inventory):
        return
    current_inventory = discover_devices(replace(options, llama_server=AUTO, client=False))
    if lost_gpus := _list_usable_discrete_gpus(current_inventory):
        raise FailedError(f"it does not find {lost_gpus[0]}, which the current build drives")


def _list_usable_discrete_gpus(inventory: DeviceInventory) -> list[str]:
    return [gpu.name for gpu in inventory.gpus if gpu.llamacpp_name and not gpu.shares_ram]


def _explain_missing_gpu(folder: Path, backend: str) -> str:
    """Return why a build finds no GPU.

    llama.cpp silently skips a backend whose library does not load, so load the library to get the linker's error.
    """
    name = _GPU_LIBRARIES.get(backend)
    if name and (folder / name).exists():
        try:
            run_listing((*_LOAD_LIBRARY, str(folder / name)))
        except OSError as error:
            return f"{name} does not load: {str(error).removeprefix('OSError: ')}"
    return "it finds no GPU; the driver may be missing or too old"
