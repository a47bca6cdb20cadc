"""Check that this machine can run the project, before anything is downloaded.

Prints one line each for Python, platform and disk space. A failed check suggests a fix and sets exit status 1. This
script must run on unsupported Python versions to report them, so it uses no f-strings or annotations.
"""

import os
import platform
import shutil
import sys

PYTHON = (3, 14)
MIN_GLIBC = (2, 35)
MIN_MACOS = 14
MIN_DISK_BYTES = 3 * 10**9


def check_python(version):
    message = "Python " + ".".join(str(part) for part in version)
    if tuple(version[:2]) == PYTHON:
        return True, message
    advice = "%d.%d is required; install it and run: make env PYTHON=/path/to/python" % PYTHON
    return False, message + ": " + advice


def check_machine(system, machine, release):
    """Return (supported, message) for a platform. `release` is the macOS or libc version, or "" if unknown."""
    if system == "Darwin":
        return check_mac(machine, release)
    if system != "Linux":
        return False, system + ": only Linux and macOS are supported; use a Linux virtual machine"
    if machine not in ("x86_64", "aarch64"):
        return False, "Linux on " + machine + ": MLX needs x86_64 or aarch64, and a 64-bit Python"
    name, _, number = release.partition(" ")
    if name != "glibc" or parse_version(number) < MIN_GLIBC:
        libc = release or "a C library that is not glibc (musl?)"
        return False, "Linux with " + libc + ": MLX needs glibc 2.35; use Debian 12, Ubuntu 22.04 or newer"
    return True, "Linux on " + machine + ", " + release


def check_mac(machine, release):
    if machine != "arm64":
        return False, "macOS on " + machine + ": MLX needs Apple silicon, and a Python built for arm64"
    if parse_version(release) < (MIN_MACOS,):
        return False, "macOS " + release + ": MLX needs macOS 14; update in System Settings, General, Software Update"
    return True, "macOS " + release + " on arm64"


def check_disk(free_bytes, directory):
    message = "%.1f GB free in %s" % (free_bytes / 1e9, directory)
    if free_bytes >= MIN_DISK_BYTES:
        return True, message
    advice = ": %d GB required; free up space or move the project to a larger disk" % (MIN_DISK_BYTES // 10**9)
    return False, message + advice


def parse_version(version):
    return tuple(int(part) for part in version.split(".") if part.isdigit())


def get_libc_version():
    try:
        return os.confstr(2) or ""  # 2 is _CS_GNU_LIBC_VERSION; old Pythons lack the name
    except (AttributeError, ValueError, OSError):  # unsupported on musl
        return ""


def get_free_bytes(directory):
    if hasattr(shutil, "disk_usage"):
        return shutil.disk_usage(directory).free
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize


def main():
    system = platform.system()
    release = platform.mac_ver()[0] if system == "Darwin" else get_libc_version()
    directory = os.getcwd()
    lines = [
        check_python(sys.version_info[:3]),
        check_machine(system, platform.machine(), release),
        check_disk(get_free_bytes(directory), directory),
    ]
    for ok, message in lines:
        sys.stderr.write("%s  %s\n" % ("ok" if ok else "no", message))
    return 0 if all(ok for ok, _ in lines) else 1


if __name__ == "__main__":
    sys.exit(main())
