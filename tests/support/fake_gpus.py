"""A fake PC: a sysfs tree, `nvidia-smi` and `llama-server`, in the output formats of the real ones."""

import shlex
from dataclasses import dataclass, field
from pathlib import Path

GIB, MIB = 1 << 30, 1 << 20
_NVIDIA_SMI = """#!/bin/sh
echo "$1" >> {folder}/nvidia-smi.calls
case "$*" in
"--query-gpu=uuid,pci.bus_id,memory.total,memory.free,name --format=csv,noheader,nounits") /bin/cat {folder}/cards ;;
"--query-compute-apps=gpu_uuid,pid,used_memory --format=csv,noheader,nounits") /bin/cat {folder}/apps ;;
*) exit 2 ;;
esac
"""


def write_program(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)
    return file


def write_llama_server(folder, *devices, options="--direct-io"):
    """Write a `llama-server` that lists `devices`, given as (name, description, MiB), and counts its runs."""
    lines = [f"  {name}: {description} ({mib} MiB, {max(0, mib - 100)} MiB free)" for name, description, mib in devices]
    listing = shlex.quote("\n".join(["Available devices:", *lines]))
    script = f'#!/bin/sh\n[ "$1" != --help ] || {{ echo "{options}"; exit; }}\necho run >> "$0.calls"\necho {listing}\n'
    return write_program(folder / "llama-server", script)


def card_uuid(bus):
    return f"GPU-{bus:08x}-6f3c-4a5e-9d21-0c7b1e8a2f44"


@dataclass
class FakePc:
    """`root` stands for the file system's root. Put `bin` on PATH."""

    root: Path
    cards: dict = field(default_factory=dict)

    @property
    def bin(self):
        return self.root / "usr/bin"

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

    def set_nvidia(self, bus, name, total_mib, free_mib, *, wsl=False):
        """Add or update a card. WSL2 has no sysfs entry for it, and keeps nvidia-smi off a service's PATH."""
        self.cards[bus] = f"{card_uuid(bus)}, 00000000:{bus:02X}:00.0, {total_mib}, {free_mib}, {name}"
        self.write({"cards": "\n".join(self.cards.values()), "dev/dxg" if wsl else "dev/nvidiactl": ""})
        folder = self.root / "usr/lib/wsl/lib" if wsl else self.bin
        write_program(folder / "nvidia-smi", _NVIDIA_SMI.format(folder=self.root))
        if not wsl:
            self.add_pci(f"0000:{bus:02x}:00.0", "0x10de")

    def set_processes(self, *rows):
        """Set the compute processes, given as (bus, PID, MiB)."""
        self.write({"apps": "\n".join(f"{card_uuid(bus)}, {pid}, {mib}" for bus, pid, mib in rows)})

    def count_nvidia_smi_calls(self):
        return len((self.root / "nvidia-smi.calls").read_text().splitlines())
