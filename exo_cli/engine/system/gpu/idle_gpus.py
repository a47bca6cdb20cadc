"""Says why a GPU is idle, and which command puts it to use on this machine."""

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.system.software.installation import backend_install_command

_GGUF_COMMAND = "exo place ORG/MODEL-GGUF:Q4_K_M --engine llamacpp"


class Advice(NamedTuple):
    """Why a GPU is idle, and the commands that fix it, the best first."""

    message: str
    commands: tuple[str, ...]


def advise(devices: Sequence[Device], engine: str | None = None) -> dict[str, Advice]:
    """Return advice, by device ID, on how to put idle GPUs to use.

    A GPU is idle if no engine can use it. If `engine` (`mlx` or `llamacpp`) is given and has no GPU, all count as idle.
    """
    has_discrete = any(not device.shares_ram for device in devices)
    relevant = list[Device]()
    for device in devices:
        is_superseded = has_discrete and device.shares_ram  # An integrated GPU beside a discrete one.
        is_emulated = device.backend == "metal" and sys.platform != "darwin"
        if not is_superseded and not is_emulated:
            relevant.append(device)
    engine_lacks_gpu = engine is not None and not any(_can_use(engine, device) for device in relevant)
    mlx_has_gpu = any(device.runs_mlx for device in devices)
    return {
        device.device_id: _advise_device(device, engine, mlx_has_gpu=mlx_has_gpu)
        for device in relevant
        if not device.is_basic and (device.is_idle or engine_lacks_gpu)  # A basic GPU rarely beats the CPU.
    }


def _can_use(engine: str, device: Device) -> bool:
    if engine == "mlx":
        return device.runs_mlx
    return bool(device.llamacpp_name)  # A GPU has this name only if the installed llama.cpp build lists it.


def may_be_slow(device: Device) -> bool:
    """Whether a GPU is an integrated one of AMD or Intel. Some of those are slower than their CPU."""
    return device.shares_ram and device.backend not in ("metal", "cuda")


def _advise_device(device: Device, engine: str | None, *, mlx_has_gpu: bool) -> Advice:
    """Explain why a GPU is idle and how to use it.

    `engine` is the engine that cannot use the GPU, or None if no engine can. `mlx_has_gpu` means that MLX already runs
    on one of the node's GPUs.
    """
    subject = f"{device.device_id} ({device.name})"
    is_nvidia = device.backend == "cuda" or device.device_id.startswith("nvidia")
    # An NVIDIA card's memory size comes from nvidia-smi, which lists the card only if the driver is installed.
    lacks_nvidia_driver = is_nvidia and device.is_idle and not device.memory_bytes
    if lacks_nvidia_driver:
        command = Hint("sudo ubuntu-drivers install", "or your distribution's package of NVIDIA's driver, then reboot")
        return Advice(f"{subject} is idle: nvidia-smi does not list it", (command,))
    if device.backend == "metal":
        backend = "metal"
    elif is_nvidia:
        backend = "cuda"
    else:
        backend = "vulkan"
    install_command = llamacpp_install_command(backend)
    # The next step toward running a GGUF model: place one if llama.cpp drives this GPU, else install a build that does.
    gguf_command = _GGUF_COMMAND if device.llamacpp_name else install_command

    if may_be_slow(device):
        message = f"{subject} is idle: GGUF models could use it, but an integrated GPU may not beat the CPU"
        return Advice(message, (gguf_command,))
    if engine == "llamacpp":
        message = f"{subject} is idle for GGUF models: no installed llama.cpp build drives it"
        return Advice(message, (install_command,))

    # The remaining cases explain why MLX does not use the GPU.
    if backend == "vulkan":  # MLX runs only on Metal and CUDA.
        alternative = "a GGUF file" if device.llamacpp_name else "a GGUF file on a GPU build of llama.cpp"
        return Advice(f"{subject} is idle: MLX cannot use it, but {alternative} can", (gguf_command,))
    if mlx_has_gpu:  # A second card needs llama.cpp, which uses all of a node's cards, or a second node for MLX.
        second_node = f"EXO_HOME=~/exo-{device.device_id} exo node start --device {device.device_id}"
        return Advice(f"{subject} is idle: MLX uses one card per node, and llama.cpp all", (gguf_command, second_node))
    return Advice(f"{subject} is idle: MLX has no GPU backend installed", (_mlx_install_command(), gguf_command))


def llamacpp_install_command(backend: str) -> str:
    """Return the command that installs llama.cpp for a GPU with this backend. The installer makes its own choice."""
    driver = "needs a Vulkan driver, such as mesa-vulkan-drivers; " if backend == "vulkan" else ""
    return Hint("exo engine install", f"{driver}then restart the node")


def _mlx_install_command() -> str:
    """Return the command that installs MLX's GPU backend.

    If `make` manages this virtual environment, the command must use `make`, which would undo what pip installs.
    """
    checkout = Path(sys.prefix).parent
    stamp_file = Path(sys.prefix, "key")  # `make` records here what it has installed.
    has_cuda_build = sys.platform == "linux"  # The Makefile offers BACKEND=cuda only on Linux.
    should_use_make = has_cuda_build and stamp_file.is_file() and (checkout / "Makefile").is_file()
    # The target `chat` installs the backend without adding the development tools, and then tries a small model.
    make_command = shlex.join(["make", "-C", str(checkout), "chat", "BACKEND=cuda"])
    return Hint(make_command if should_use_make else backend_install_command(), "then restart the node")
