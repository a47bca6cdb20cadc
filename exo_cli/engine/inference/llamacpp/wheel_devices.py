"""Print the GPUs of the xllamacpp wheel as one JSON line, in the form of `system.software.llama_server.LlamaDevice`.

Listing them loads GPU drivers, so the node runs this module as a subprocess.
"""

import json
import sys


def list_wheel_devices() -> list[dict[str, object]]:
    """List the wheel's GPUs. The default Linux wheel finds none."""
    import xllamacpp

    types = xllamacpp.ggml_backend_dev_type
    return [
        {
            "name": device["name"],
            "description": device["description"],
            "memory_bytes": device["memory_total"],
            "free_bytes": device["memory_free"],
            "pci_address": device.get("device_id") or "",
            "is_integrated": device["type"] == types.GGML_BACKEND_DEVICE_TYPE_IGPU,
        }
        for device in xllamacpp.get_device_info()
        if device["type"] in (types.GGML_BACKEND_DEVICE_TYPE_GPU, types.GGML_BACKEND_DEVICE_TYPE_IGPU)
    ]


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(list_wheel_devices())}\n")
