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
    engine_support = ((device.runs_mlx if engine == "mlx" else device.llamacpp_name) for device in relevant)
    engine_has_gpu = any(engine_support)
    engine_lacks_gpu = engine is not None and not engine_has_gpu
    is_mlx_taken = any(device.runs_mlx for device in devices)
    return {
        device.device_id: _advise_device(device, engine, is_mlx_taken=is_mlx_taken)
        for device in relevant
        if not device.is_basic and (device.is_idle or engine_lacks_gpu)  # A basic GPU rarely beats the CPU.
    }


def may_be_slow(device: Device) -> bool:
    """Whether a GPU is an integrated one of AMD or Intel. Some of those are slower than their CPU."""
    return device.shares_ram and device.backend not in ("metal", "cuda")


def _advise_device(device: Device, engine: str | None, *, is_mlx_taken: bool) -> Advice:
    """Explain why a GPU is idle and how to use it. `is_mlx_taken` means that MLX already runs on a GPU."""
    subject = f"{device.device_id} ({device.name})"
    is_nvidia = device.backend == "cuda" or device.device_id.startswith("nvidia")
    lacks_nvidia_driver = is_nvidia and device.is_idle and not device.memory_bytes  # sysfs has no size for the card.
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
    if backend == "vulkan":  # MLX runs only on Metal and CUDA.
        alternative = "a GGUF file" if device.llamacpp_name else "a GGUF file on a GPU build of llama.cpp"
        return Advice(f"{subject} is idle: MLX cannot use it, but {alternative} can", (gguf_command,))
    if is_mlx_taken:
        second_node = f"EXO_HOME=~/exo-{device.device_id} exo node start --device {device.device_id}"
        return Advice(f"{subject} is idle: MLX uses one card per node, and llama.cpp all", (gguf_command, second_node))
    return Advice(f"{subject} is idle: MLX has no GPU backend installed", (_mlx_install_command(), gguf_command))


def llamacpp_install_command(backend: str) -> str:
    """Return the command that installs llama.cpp for a GPU with this backend. The installer makes its own choice."""
    driver = "needs a Vulkan driver, such as mesa-vulkan-drivers; " if backend == "vulkan" else ""
    return Hint("exo engine install", f"{driver}then restart the node")


def _mlx_install_command() -> str:
    """Return the command that installs MLX's GPU backend. In a checkout, `make` would undo what pip installs."""
    checkout = Path(sys.prefix).parent
    is_make_venv = sys.platform == "linux" and Path(sys.prefix, "key").is_file() and (checkout / "Makefile").is_file()
    make_command = shlex.join(["make", "-C", str(checkout), "chat", "BACKEND=cuda"])
    return Hint(make_command if is_make_venv else backend_install_command(), "then restart the node")
