"""The checks of `exo doctor` for engines, GPUs and WSL2.

`NodeFacts` describes a node's hardware and engines. A GPU is "idle" if no installed engine can use it.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import cast

from exo_cli.api import ExoError, Host
from exo_cli.cmdutil.check_result import FAILED, OK, WARNING, CheckResult
from exo_cli.config.settings import Settings
from exo_cli.engine.core.fallbacks import FALLBACK_TYPES, FallbackKind
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.placement.engines import llamacpp_install_hint, reads_model_files
from exo_cli.engine.core.placement.proposers.rpc_builds import reject_rpc_nodes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.device_json import device_item
from exo_cli.engine.core.protocol.device_text import describe_device
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.system.gpu.device_inventory import discover_devices
from exo_cli.engine.system.gpu.idle_gpus import advise, may_be_slow, splits_need_llamacpp
from exo_cli.engine.system.hardware import probe_backends, probe_node
from exo_cli.engine.system.home.remembered_options import read_options
from exo_cli.engine.system.machine import wsl
from exo_cli.engine.system.machine.memory_monitor import MemoryMonitor
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.installation import backend_install_command, cpu_kernels_install_command
from exo_cli.engine.system.software.llama_server import LAST_ROCM_RELEASE, LLAMA_SERVER_ENV, LlamaBuild

_RESTART_COMMAND = "exo node stop && exo node start --detach"
"""Unlike `exo node restart`, this gives the node the environment of this shell."""


def check_hardware(host: Host) -> Iterator[CheckResult]:
    """Report the engines and GPUs of this machine, and the idle GPUs of the others. Raises UsageError."""
    options = load_start_options(host)
    if options.client:
        yield CheckResult("engine", OK, "none is needed: this machine is a client")
        return
    full_inventory = discover_devices(NodeOptions(llama_server=options.llama_server))  # without the --device filter
    selected_inventory = discover_devices(options) if options.devices else full_inventory
    os.environ.update(full_inventory.environment)  # The backend probe must see the same llama.cpp.
    facts = probe_node(name="", cache=host.paths.cache, monitor=MemoryMonitor(full_inventory))
    backends = probe_backends(host.paths.cache)
    yield from check_engines(facts, backends.fault, full_inventory.build)
    if backends.kernel_fault:
        fallback = FALLBACK_TYPES[FallbackKind.CPU_KERNELS]
        runs_without_kernels = fallback.template.cause  # the words "runs without the CPU kernels"
        detail = f"a model on mlx {runs_without_kernels}: {backends.kernel_fault}; {fallback.cost}"
        yield CheckResult("engine", WARNING, detail, cpu_kernels_install_command())

    state = fetch_state(host)
    local_nodes = dict[str, NodeFacts]()
    for node_id, node in state.nodes.items():
        if node.facts.host and facts.host and node.facts.host.host_id == facts.host.host_id:
            local_nodes[node_id] = node.facts
    gpu_results = [*check_gpus(facts, [*local_nodes.values()], [gpu.device_id for gpu in selected_inventory.gpus])]
    yield from gpu_results
    yield from check_peer_gpus(state, local_nodes)
    if not gpu_results and wsl.has_wsl_gpu():
        # Under WSL2, an AMD GPU needs llama.cpp built with ROCm, and an Intel GPU needs llama.cpp built with SYCL.
        detail = "no engine uses a GPU of Windows. In WSL2, AMD's need a ROCm build of llama.cpp, and Intel's SYCL"
        hint = llamacpp_install_hint(options=f"--backend rocm --release {LAST_ROCM_RELEASE}")
        yield CheckResult("gpu", WARNING, detail, hint)


def check_peer_gpus(state: State, local_ids: Collection[str]) -> Iterator[CheckResult]:
    """Warn about the idle GPUs of other nodes, except integrated ones, and about what keeps a split off a GPU."""
    servers = {node_id: node.facts for node_id, node in state.nodes.items() if not node.facts.is_client}
    for peer in (facts for node_id, facts in servers.items() if node_id not in local_ids):
        hint = Hint("exo doctor", f"on {peer.name}")
        for advice in advise([device for device in peer.devices if not may_be_slow(device)]).values():
            yield CheckResult("gpu", WARNING, f"on {peer.name}, {advice.message}", hint)
    if splits_need_llamacpp(state) and (obstacle := reject_rpc_nodes(state, list(servers))):
        yield CheckResult("gpu", WARNING, f"a split would leave a GPU idle, because {obstacle.reason}", obstacle.hint)


def check_engines(facts: NodeFacts, fault: str | None, build: LlamaBuild | None) -> Iterator[CheckResult]:
    """Report the available engines and backends. `fault` is the backend probe's error; `build` is llama.cpp's."""
    if fault and not facts.engines:
        yield CheckResult("engine", FAILED, fault, backend_install_command())
    else:
        names = [name for name in facts.engines if reads_model_files(name)]
        yield CheckResult("engine", OK, f"{', '.join(names)} on {', '.join(facts.backends)}")
        if fault:
            yield CheckResult("engine", WARNING, f"only GGUF models run, because {fault}", backend_install_command())
    if build and build.fault:
        yield CheckResult("engine", WARNING, build.fault, llamacpp_install_hint())
    elif build:
        yield CheckResult("engine", OK, f"llamacpp runs {build.program}")


def check_gpus(facts: NodeFacts, nodes: Sequence[NodeFacts], selected_ids: Sequence[str]) -> Iterator[CheckResult]:
    """Yield one result for each GPU of this machine. `facts` was probed in this shell's environment.

    `nodes` are the nodes running on this machine. Their view of a GPU decides, since they may have another environment.
    If no node is running, `selected_ids` are the GPUs that a new node would select.
    """
    shell_gpus = {gpu.device_id: gpu for gpu in facts.devices}
    if nodes:
        selected = {gpu.device_id: gpu for node in nodes for gpu in node.devices}
    else:
        selected = {gpu.device_id: gpu for gpu in facts.devices if gpu.device_id in selected_ids}
    advice_by_id = advise([*selected.values()], engine="llamacpp") if "llamacpp" in facts.engines else {}
    advice_by_id |= advise([*selected.values()])
    for device_id, gpu in (shell_gpus | selected).items():
        summary = f"{device_id}: {describe_device(device_item(gpu))}"
        in_shell = shell_gpus.get(device_id, gpu)
        if device_id not in selected:
            yield CheckResult("gpu", OK, f"{device_id}: {gpu.name}, not selected by the node (--device)")
        elif (gpu.is_idle and in_shell.runs_mlx) or (in_shell.llamacpp_name and not gpu.llamacpp_name):
            scope = "" if gpu.is_idle else " for GGUF models too"
            yield CheckResult(
                "gpu", WARNING, f"{summary}, but a node started here would use it{scope}", _RESTART_COMMAND
            )
        elif advice := advice_by_id.get(device_id):
            status = OK if may_be_slow(gpu) else WARNING  # Leaving a slow GPU unused is no loss.
            yield CheckResult("gpu", status, advice.message, advice.commands[0])
        else:
            yield CheckResult("gpu", OK, summary if gpu.runs_mlx or gpu.is_idle else f"{summary} (GGUF files only)")


def check_wsl_network() -> Iterator[CheckResult]:
    """Warn if WSL2's NAT hides this machine, and give the firewall rule that mirrored networking needs."""
    if not wsl.is_wsl2():
        return
    from exo_cli.engine.net.multicast import BEACON_PORT
    from exo_cli.engine.net.pairing import PAIRING_PORTS

    ports = range(PAIRING_PORTS[0], max(PAIRING_PORTS) + 1)
    command = Hint(wsl.firewall_command(ports, BEACON_PORT), "in PowerShell, as administrator")
    if (mode := wsl.read_networking_mode()) == "nat":
        detail = (
            "WSL2's NAT hides this node from other machines. To join a cluster, set networkingMode=mirrored under "
            r"[wsl2] in %UserProfile%\.wslconfig, run wsl --shutdown, and open the Hyper-V firewall"
        )
        yield CheckResult("network", WARNING, detail, command)
    else:
        detail = f"WSL2 uses {mode} networking; if peers cannot connect, open the Hyper-V firewall"
        yield CheckResult("network", OK, detail, command)


def load_start_options(host: Host) -> NodeOptions:
    """Return the hardware options of `exo node start`: those saved by its last run, or else the settings."""
    configured = _load_configured_options()
    remembered = read_options(host.paths)
    return NodeOptions(
        devices=tuple(remembered.get("device", configured.devices)),
        llama_server=remembered.get("llama_server", configured.llama_server),
        client=remembered.get("client", False),
    )


def _load_configured_options() -> NodeOptions:
    """Return the --device and --llama-server values that config files or the environment set for `exo node start`."""
    settings = Settings()
    server_setting = settings.find("node.start.llama-server")
    device_setting = settings.find("node.start.device")
    devices = _parse_device_names(device_setting.value) if device_setting else ()
    if server_setting is None:
        return NodeOptions(devices=devices)
    is_from_config_file = not server_setting.source.startswith("EXO_")  # A source is a file path or a variable name.
    if is_from_config_file and os.environ.get(LLAMA_SERVER_ENV):  # $EXO_LLAMA_SERVER overrides config files.
        return NodeOptions(devices=devices, llama_server=None)  # None means "use $EXO_LLAMA_SERVER".
    return NodeOptions(devices=devices, llama_server=str(server_setting.value))


def _parse_device_names(value: object) -> tuple[str, ...]:
    """Parse a config file's list of names, or an environment variable's names separated by spaces."""
    names = cast("list[object]", value) if isinstance(value, list) else str(value).split()
    return tuple(str(name) for name in names)


def fetch_state(host: Host) -> State:
    """Return the cluster's state, or an empty one if no node answers. Other checks report that."""
    with suppress(ExoError, ValueError):
        return load(host.call(rpc.state())["item"])
    return State()
