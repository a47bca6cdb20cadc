"""A Debian guest under qemu's software emulation. Its only outside link is an SSH port on the host's loopback."""

import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
DEBIAN = REPOSITORY / "build" / "debian"
PROGRAMS = ("qemu-system-x86_64", "qemu-img", "debootstrap", "micromamba", "mke2fs", "ssh")
USER = "alice"
TIMEOUT_SECONDS = 1800


def _run(*argv):
    subprocess.run(argv, check=True, stdin=subprocess.DEVNULL, cwd=REPOSITORY, timeout=3600)


def create_disks(folder, files):
    """Create the guest's disks. Its user gets `files`, and installs the checkout's wheel natively, in a chroot."""
    _run("sh", "tools/debian-image.sh")
    home = folder / "home" / USER
    shutil.copytree(DEBIAN / "root/etc/skel", home)
    for name, source in files.items():
        shutil.copyfile(source, home / name)
    _run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", home)
    _run("chown", "-R", "1000:1000", home)
    wheel = next(home.glob("*.whl")).name
    install = f"python3 -m pip install -q --user --no-index '/home/{USER}/{wheel}[cpu,serve]'"
    as_user = f'chroot --userspec=1000:1000 "$1" env -i HOME=/home/{USER} PATH=/usr/local/bin'
    script = f'mount --bind "$0" "$1/home" && {as_user} {install}'
    _run("unshare", "--mount", "sh", "-c", script, home.parent, DEBIAN / "root")
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key")
    shutil.copy(folder / "key.pub", home.parent)
    _run("mke2fs", "-q", "-t", "ext4", "-d", home.parent, folder / "home.img", "8G")
    _run("qemu-img", "create", "-q", "-f", "qcow2", "-F", "raw", "-b", DEBIAN / "root.img", folder / "root.qcow2")
    shutil.rmtree(home.parent)


class VirtualMachine:
    def __init__(self, folder):
        self.folder = folder
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]

    def power_on(self):
        boot = DEBIAN / "root" / "boot"
        argv = [
            "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Haswell-noTSX,check=off", "-smp", "1", "-m", "3G",
            "-icount", "shift=0",  # The clock counts instructions, so a slow host does not trip the guest's timeouts.
            "-nodefaults", "-display", "none", "-no-reboot", "-serial", "file:console.log", "-device", "virtio-rng",
            "-kernel", next(boot.glob("vmlinuz-*")), "-initrd", next(boot.glob("initrd.img-*")),
            "-append", "root=/dev/vda rw console=ttyS0 quiet mitigations=off no_timer_check cryptomgr.notests",
            "-drive", "file=root.qcow2,if=virtio", "-drive", "file=home.img,format=raw,if=virtio",
            "-nic", f"user,model=virtio-net-pci,restrict=on,hostfwd=tcp:127.0.0.1:{self.port}-:22",
        ]  # fmt: skip
        self._process = subprocess.Popen(argv, cwd=self.folder, stdin=subprocess.DEVNULL, start_new_session=True)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._ssh("root", "test ! -e /run/nologin").returncode:
            assert self._process.poll() is None, "qemu exited"
            assert time.monotonic() < deadline, (self.folder / "console.log").read_text(errors="replace")
            time.sleep(2)

    def cut_power(self):
        """Kill qemu, which loses whatever the guest has not written to its disks."""
        self._process.kill()
        self._process.wait()

    def reboot(self):
        self._ssh("root", "systemctl reboot")
        self._process.wait(TIMEOUT_SECONDS)
        self.power_on()

    def run(self, script, user=USER, code=0):
        """Log in, run a script, log out, and return its stdout and stderr. `code` is its expected exit code."""
        result = self._ssh(user, script)
        print(f"{time.strftime('%X')} {user}$ {script}\n{result.stdout}")
        assert result.returncode == code
        return result.stdout.strip()

    def wait_for(self, condition):
        """Repeat a command until it succeeds. Root runs it, because a login of the user could start services."""
        return self.run(f"until {condition}; do sleep 5; done", "root")

    def _ssh(self, user, script):
        options = [
            "BatchMode=yes", "IdentityAgent=none", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR", "ConnectTimeout=60", "KexAlgorithms=curve25519-sha256",
        ]  # fmt: skip
        argv = [
            "ssh",
            "-F",
            "none",
            "-i",
            self.folder / "key",
            "-p",
            str(self.port),
            *(f"-o{item}" for item in options),
        ]
        return subprocess.run(
            [*argv, f"{user}@127.0.0.1", f"exec 2>&1; . ~/.profile; set -e; {script}"],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False,
        )  # fmt: skip
