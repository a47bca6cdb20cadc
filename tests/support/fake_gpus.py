"""A fake PC: a sysfs tree, NVIDIA's driver libraries and `llama-server`, with the interfaces of the real ones."""

import os
import shlex
import shutil
import subprocess
import tempfile
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from uuid import UUID

from tests.support.system_requirements import skip_for_lack_of

GIB, MIB = 1 << 30, 1 << 20
_DRIVER_SOURCE = Path(__file__).with_name("fake_nvidia_driver.c")


@cache
def compile_nvidia_driver():
    """Return the fake driver's shared library, as bytes."""
    if not shutil.which("cc", path=os.defpath):
        skip_for_lack_of("a C compiler")
    with tempfile.TemporaryDirectory() as folder:
        library = Path(folder, "driver.so")
        command = ("cc", "-shared", "-fPIC", "-o", library, _DRIVER_SOURCE, "-ldl")
        subprocess.run(command, check=True, timeout=60, env={"PATH": os.defpath})
        return library.read_bytes()


def write_program(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)
    return file


def write_llama_server(folder, *devices, build=13520):
    """Write a `llama-server` that lists `devices`, given as (name, description, MiB), and counts its runs."""
    lines = [f"  {name}: {description} ({mib} MiB, {max(0, mib - 100)} MiB free)" for name, description, mib in devices]
    listing = shlex.quote("\n".join(["Available devices:", *lines]))
    version = f'[ "$1" != --version ] || {{ echo "version: 1.0.0 (build {build}, commit f5e6915)"; exit; }}'
    script = f'#!/bin/sh\n{version}\necho run >> "$0.calls"\necho {listing}\n'
    return write_program(folder / "llama-server", script)


def card_uuid(bus):
    return f"GPU-{bus:08x}-6f3c-4a5e-9d21-0c7b1e8a2f44"


@dataclass
class FakePc:
    """`root` stands for the file system's root. Put `bin` on PATH, and `lib` on LD_LIBRARY_PATH."""

    root: Path
    cards: dict = field(default_factory=dict)

    @property
    def bin(self):
        return self.root / "usr/bin"

    @property
    def lib(self):
        return self.root / "usr/lib"

    @property
    def driver(self):
        """The folder of NVIDIA's libraries, and of the files from which they answer."""
        return self.lib / "wsl/lib" if (self.root / "dev/dxg").exists() else self.lib

    def write(self, files, folder=""):
        for name, content in files.items():
            file = self.root / folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{content}\n")

    def write_pci(self, address, files):
        self.write(files, f"sys/bus/pci/devices/{address}")

    def add_pci(self, address, vendor, files=None):
        self.write_pci(address, {"class": "0x030000", "vendor": vendor, "device": "0x744c", **(files or {})})

    def add_amd(self, bus, vram_bytes, *, used_bytes=0, gtt_bytes=16 * GIB, is_apu=False):
        sizes = {"mem_info_vram_total": vram_bytes, "mem_info_vram_used": used_bytes, "mem_info_gtt_total": gtt_bytes}
        self.add_pci(f"0000:{bus:02x}:00.0", "0x1002", sizes | ({"hwmon/hwmon3/in1_label": "vddnb"} if is_apu else {}))

    def set_nvidia(self, bus, name, total_mib, free_mib, *, wsl=False, capability=(8, 6), cuda=(13, 0), n_cores=0):
        """Add or update a card, with sizes of None for unified memory. WSL2 has no sysfs entry for it."""
        sizes = (-1, -1) if total_mib is None else (total_mib * MIB, free_mib * MIB)
        self.cards[bus] = (card_uuid(bus), f"00000000:{bus:02X}:00.0", *sizes, *capability, n_cores, name)
        self._install_nvidia_driver("dev/dxg" if wsl else "dev/nvidiactl", cuda)
        if not wsl:
            self.add_pci(f"0000:{bus:02x}:00.0", "0x10de")

    def add_jetson(self):
        self.cards[0] = (card_uuid(0).removeprefix("GPU-"), "-", -1, -1, 8, 7, 0, "Orin (nvgpu)")
        self._install_nvidia_driver("dev/nvgpu", (12, 6))

    def _install_nvidia_driver(self, device_file, cuda):
        self.write({device_file: ""})
        rows = [" ".join(map(str, card)) for card in self.cards.values()]
        self.write({"cards": "\n".join([str(1000 * cuda[0] + 10 * cuda[1]), *rows])}, self.driver)
        for name in ("libnvidia-ml.so.1", "libcuda.so.1"):
            if not (self.driver / name).exists():
                (self.driver / name).write_bytes(compile_nvidia_driver())
        write_program(self.bin / "nvidia-smi", "#!/bin/sh\nexit 1\n")  # It only shows that the driver is installed.

    def set_cuda_order(self, *buses):
        uuids = [UUID(card_uuid(bus).removeprefix("GPU-")) for bus in buses]
        (self.driver / "cuda-order").write_bytes(b"".join(uuid.bytes for uuid in uuids))

    def set_processes(self, *rows):
        """Set the compute processes, given as (bus, PID, MiB or None)."""
        lines = [f"{card_uuid(bus)} {pid} {-1 if mib is None else mib * MIB}" for bus, pid, mib in rows]
        self.write({"processes": "\n".join(lines)}, self.driver)

    def list_nvml_callers(self):
        """Return the PID of each process that has initialized NVML."""
        return list(map(int, (self.driver / "calls").read_text().split()))
