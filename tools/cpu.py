"""The identity of the CPU, on which stored test results and reference outputs depend."""

import platform
import re
import subprocess
import sys
from pathlib import Path


def describe_cpu():
    """Return the CPU's model and instruction sets, by which libraries choose kernels that round differently."""
    if sys.platform == "darwin":
        return subprocess.check_output(["sysctl", "-n", "machdep.cpu.brand_string"], text=True)
    lines = re.findall(r"(?m)^(?:model name|flags|Features|CPU part)\s*:.*", Path("/proc/cpuinfo").read_text())
    return platform.machine(), sorted(set(lines))
