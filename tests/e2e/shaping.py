"""Rate limits, latency and direct cables for the machines of `create_lan`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.e2e import delay_line
from tests.e2e.namespaces import Machine, run_ip


def limit_rate(machine: Machine, megabits: float, device: str = "eth0") -> None:
    """Limit what the machine sends on a device."""
    burst_bytes = max(1600, int(megabits * 125))  # one frame, or one millisecond
    command = f"tc qdisc replace dev {device} root tbf rate {megabits}mbit burst {burst_bytes} latency 200ms"
    run_ip("netns", "exec", machine.namespace, *command.split())


def sent_bytes(machine: Machine, device: str = "eth0") -> int:
    [link] = json.loads(run_ip("-n", machine.namespace, "-json", "-stats", "link", "show", device))
    return link["stats64"]["tx"]["bytes"]


@contextmanager
def add_latency(machine: Machine, one_way_seconds: float) -> Iterator[None]:
    """Delay the machine's LAN traffic in both directions."""
    inner, outer, bridge = (f"{machine.name}-{suffix}" for suffix in ("in", "out", "br"))
    argv = (sys.executable, "-I", delay_line.__file__, str(one_way_seconds), inner, outer)
    with subprocess.Popen(("ip", "netns", "exec", machine.switch, *argv), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline(), "the delay line needs /dev/net/tun"
            run_ip("-n", machine.switch, "link", "add", "name", bridge, "up", "type", "bridge")
            for device, master in ((machine.name, bridge), (inner, bridge), (outer, "br0")):
                run_ip("-n", machine.switch, "link", "set", "dev", device, "up", "master", master)
            yield
        finally:
            process.kill()
    run_ip("-n", machine.switch, "link", "delete", "dev", bridge)
    machine.set_connected(True)


class Cable:
    """A direct link between two machines, at SUBNET.NUMBER.1 and .2."""

    def __init__(self, first: Machine, second: Machine, number: int = 0, subnet: str = "10.78") -> None:
        self.device, self._switch = f"cable{number}", first.switch
        self.ips = (f"{subnet}.{number}.1", f"{subnet}.{number}.2")
        run_ip("-n", self._switch, "link", "add", self.device, "up", "type", "bridge")
        for end, machine in enumerate((first, second)):
            port = f"link add {self.device}-{end} up master {self.device} type veth"
            run_ip("-n", self._switch, *port.split(), "peer", "name", self.device, "netns", machine.namespace)
            run_ip("-n", machine.namespace, "address", "add", f"{self.ips[end]}/24", "dev", self.device)
            run_ip("-n", machine.namespace, "link", "set", self.device, "up")

    def set_plugged(self, is_plugged: bool) -> None:
        """Plug or pull the cable. Both machines see the carrier change."""
        for end in range(2):
            run_ip("-n", self._switch, "link", "set", f"{self.device}-{end}", "up" if is_plugged else "down")

    def set_forwarding(self, is_forwarding: bool) -> None:
        """Forward or silently drop the cable's traffic."""
        run_ip("-n", self._switch, "link", "set", self.device, "up" if is_forwarding else "down")
