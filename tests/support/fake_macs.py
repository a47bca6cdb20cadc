"""The output of the macOS tools that RDMA detection reads, for made-up Macs, in the format of published captures."""

import json

# Each cable joins two ends, named by host and receptacle. Receptacle N is interface en(N+1).
TRIANGLE = (("a1", "b2"), ("a3", "c1"), ("b1", "c2"))
RECEPTACLES = (1, 2, 3, 4)
PROFILER = "system_profiler SPThunderboltDataType -json"


def tool_outputs(host, cables=TRIANGLE):
    """Map each command to its output on `host`. Receptacle 4 has a drive."""
    peers = dict(cables) | {second: first for first, second in cables}
    ports = [("Ethernet", "en0"), ("Thunderbolt Bridge", "bridge0")]
    ports += [(f"Thunderbolt {n}", f"en{n + 1}") for n in RECEPTACLES]
    return {
        "rdma_ctl status": "enabled\n",
        "ibv_devices": "    device          \t   node GUID\n    ------          \t----------------\n"
        + "".join(f"    rdma_en{n + 1}        \t0{n}98be4a4e71ac05\n" for n in RECEPTACLES),
        "networksetup -listallhardwareports": "".join(
            f"\nHardware Port: {name}\nDevice: {device}\nEthernet Address: 36:00:00:00:00:01\n"
            for name, device in ports
        ),
        "ifconfig -a": "".join(
            f"en{n + 1}: flags=8863<UP,BROADCAST,SMART,RUNNING,SIMPLEX,MULTICAST> mtu 1500\n"
            f"\tinet6 fe80::{n}%en{n + 1} prefixlen 64 scopeid 0xa\n"
            f"\tinet 192.0.2.{4 * n + 1} netmask 0xfffffffc\n\tstatus: active\n"
            for n in RECEPTACLES
        )
        + "bridge0: flags=8822<BROADCAST,SMART,SIMPLEX,MULTICAST> mtu 1500\n"
        + "".join(f"\tmember: en{n + 1} flags=3<LEARNING,DISCOVER>\n" for n in RECEPTACLES),
        PROFILER: json.dumps({"SPThunderboltDataType": [_bus(f"{host}{n}", peers) for n in reversed(RECEPTACLES)]}),
    }


def _bus(end, peers):
    items = [{"_name": "Mac Studio", "domain_uuid_key": _uuid(peers[end])}] if end in peers else []
    items += [{"_name": "Drive", "route_string_key": "1"}] if end[1] == "4" else []
    return {
        "_name": f"thunderboltusb4_bus_{int(end[1]) - 1}",
        "device_name_key": "Mac Studio",
        "domain_uuid_key": _uuid(end),
        "receptacle_1_tag": {
            "current_speed_key": "80 Gb/s" if items else "Up to 120 Gb/s",
            "receptacle_id_key": end[1],
        },
        **({"_items": items} if items else {}),
    }


def _uuid(end):
    return f"{end.upper()}000000-0000-4000-8000-000000000000"
