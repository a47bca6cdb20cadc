"""Says why a GPU is idle, and which command puts it to use on this machine."""

import shlex
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.devices import Device
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.state import State
from exo_cli.engine.system.gpu.nvidia import supports_mlx
from exo_cli.engine.system.software.installation import backend_install_command

_GGUF_COMMAND = "exo place ORG/MODEL-GGUF:Q4_K_M --engine llamacpp"
EXPOSED_RPC_NOTICE = (
    "This system cannot hide llama.cpp's RPC port, so splitting a model with llama.cpp needs --trust-local-users. "
    "While a model is split, that lets every user and program on this machine run code as you."
)


class Advice(NamedTuple):
    """Why a GPU is idle, and the commands that fix it, the best first."""

    message: str
    commands: tuple[str, ...]


def advise(devices: Sequence[Device], engine: str | None = None) -> dict[str, Advice]:
    """Return advice, by device ID, on how to put a node's idle GPUs to use.

    A GPU is idle if no engine can use it. If `engine` (`mlx` or `llamacpp`) is given and can use none of the GPUs, a
    GPU that only the other engine can use gets advice too.
    """
    gpus = _drop_irrelevant_gpus(devices)
    engine_lacks_gpu = engine is not None and not any(_can_use(engine, gpu) for gpu in gpus)
    mlx_has_gpu = any(device.runs_mlx for device in devices)  # MLX uses only one GPU, so even a dropped GPU counts.
    fast_gpus = [gpu for gpu in gpus if not gpu.is_basic]  # `is_basic` marks integrated GPUs that rarely beat the CPU.
    unused_gpus = [gpu for gpu in fast_gpus if gpu.is_idle or engine_lacks_gpu]
    return {gpu.device_id: _advise_device(gpu, engine, mlx_has_gpu=mlx_has_gpu) for gpu in unused_gpus}


def _drop_irrelevant_gpus(devices: Sequence[Device]) -> list[Device]:
    """Return the GPUs that are not emulated. If the node has a discrete GPU, leave out the integrated GPUs too."""
    has_discrete = any(not device.shares_ram for device in devices)
    is_metal_real = sys.platform == "darwin"  # On other systems, a Metal GPU is an emulation.
    real_gpus = [device for device in devices if device.backend != "metal" or is_metal_real]
    return [gpu for gpu in real_gpus if not gpu.shares_ram] if has_discrete else real_gpus


def _can_use(engine: str, device: Device) -> bool:
    if engine == "mlx":
        return device.runs_mlx
    return bool(device.llamacpp_name)  # A GPU has this name only if the installed llama.cpp build lists it.


def may_be_slow(device: Device) -> bool:
    """Whether a GPU is an integrated one of AMD or Intel. Some of those are slower than their CPU."""
    return device.shares_ram and device.backend not in ("metal", "cuda")


def splits_need_llamacpp(state: State) -> bool:
    """Whether a split on MLX would leave a GPU idle that llama.cpp drives."""
    servers = [node.facts for node in state.nodes.values() if not node.facts.is_client]
    gpus = [gpu for facts in servers for gpu in _drop_irrelevant_gpus(facts.devices) if not gpu.is_basic]
    return len(servers) > 1 and any(gpu.llamacpp_name and not gpu.runs_mlx for gpu in gpus)


def lacks_nvidia_driver(device: Device) -> bool:
    """Whether a GPU is NVIDIA's, but its driver has not reported its size."""
    return device.backend == "cuda" and device.is_idle and not device.memory_bytes and not device.shares_ram


def _advise_device(device: Device, wanted_engine: str | None, *, mlx_has_gpu: bool) -> Advice:
    """Explain why `wanted_engine` does not use a GPU, or for None why no engine does, and how to change that.

    `mlx_has_gpu` means that MLX already runs on one of the node's GPUs.
    """
    subject = f"{device.device_id} ({device.name})"
    if lacks_nvidia_driver(device):
        command = Hint("sudo ubuntu-drivers install", "or your distribution's package of NVIDIA's driver, then reboot")
        return Advice(f"{subject} is idle: nvidia-smi does not list it", (command,))
    gguf_command = _GGUF_COMMAND if device.llamacpp_name else llamacpp_install_command(device.backend)
    if may_be_slow(device):
        message = f"{subject} is idle: GGUF models could use it, but an integrated GPU may not beat the CPU"
        return Advice(message, (gguf_command,))
    if wanted_engine == "llamacpp":
        scope = "" if device.is_idle else " for GGUF models"
        return Advice(f"{subject} is idle{scope}: no installed llama.cpp build drives it", (gguf_command,))
    alternative = "a GGUF file" if device.llamacpp_name else "a GGUF file on a GPU build of llama.cpp"
    is_other_vendor = device.backend not in ("metal", "cuda") and not device.device_id.startswith("nvidia")
    if is_other_vendor or not supports_mlx(device.compute_capability):
        return Advice(f"{subject} is idle: MLX cannot use it, but {alternative} can", (gguf_command,))
    if mlx_has_gpu:  # A second card needs llama.cpp, which uses all of a node's cards, or a second node for MLX.
        second_node = f"EXO_HOME=~/exo-{device.device_id} exo node start --device {device.device_id}"
        return Advice(f"{subject} is idle: MLX uses one card per node, and llama.cpp all", (gguf_command, second_node))
    message = f"{subject} is idle: it needs {alternative}, because MLX has no GPU backend installed"
    return Advice(message, (gguf_command, _mlx_install_command()))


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
