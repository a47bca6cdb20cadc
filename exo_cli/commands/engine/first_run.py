"""Offer what the local node lacks to use the cluster's GPUs: a build of llama.cpp, and `--trust-local-users`."""

import subprocess
import sys
import time
from contextlib import suppress

from exo_cli.api import ConflictError, ExoError, FailedError, Hint, Host, rpc
from exo_cli.cmdutil.hardware_checks import check_peer_gpus, fetch_state, load_start_options
from exo_cli.config.settings import Settings
from exo_cli.engine.client.daemon import STOP_TIMEOUT_SECONDS, stop_node
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.state import State
from exo_cli.engine.system.gpu.idle_gpus import EXPOSED_RPC_NOTICE, advise, lacks_nvidia_driver, splits_need_llamacpp
from exo_cli.engine.system.software.llama_server import AUTO, PINNED_RELEASE, resolve_setting

_FOUNDING_SECONDS = 5.0


class GpuSetup:
    """The offers of one command. `expects_peers` means that the command creates or joins a cluster."""

    def __init__(self, host: Host, *, expects_peers: bool) -> None:
        self._host = host
        self._console = host.console
        self._expects_peers = expects_peers
        self._refusal_marker = host.paths.state / "gpu-setup-declined"
        self._was_stopped = False

    def run(self) -> bool:
        """Ask, or in a script only warn. Return whether the node has closed its connections. Raises ExoError."""
        if self._refusal_marker.exists() and not self._expects_peers:
            return False
        with self._host.connect() as client:
            node_id = client.hello["node_id"]
        deadline = time.monotonic() + _FOUNDING_SECONDS
        while not (state := fetch_state(self._host)).nodes and self._expects_peers and time.monotonic() < deadline:
            time.sleep(0.1)
        if node_id in state.nodes and not state.nodes[node_id].facts.is_client:
            self._offer_build(state, node_id)
            self._offer_trust(fetch_state(self._host), node_id)
        for result in check_peer_gpus(fetch_state(self._host), [node_id]):
            self._console.warning(result.detail, result.remedy)
        return self._was_stopped

    def _may_split(self, state: State) -> bool:
        """Whether a split may need llama.cpp here. The first node of a cluster cannot know who will join."""
        return splits_need_llamacpp(state) if len(state.nodes) > 1 else self._expects_peers

    def _offer_build(self, state: State, node_id: str) -> None:
        facts = state.nodes[node_id].facts
        has_own_build = resolve_setting(load_start_options(self._host).llama_server) != AUTO
        can_offer = self._host.is_interactive and not has_own_build
        gpus = {gpu.device_id: gpu for gpu in facts.devices if gpu.backend != "metal"}  # MLX drives a Mac's GPU.
        reasons = list[str]()
        for device_id, advice in advise(list(gpus.values()), "llamacpp").items():
            if can_offer and not lacks_nvidia_driver(gpus[device_id]):
                reasons.append(advice.message)
            else:
                self._console.warning(advice.message, advice.commands[0])
        if can_offer and facts.llama_rpc is None and self._may_split(state):
            reasons.append("To split a model with a PC's GPU, each machine needs llama.cpp. Macs alone do not.")
        if not reasons:
            return

        from exo_cli.commands.engine.installer import Installer

        installer = Installer(self._host)
        tag = _read_install_setting("release") or PINNED_RELEASE
        backend = _read_install_setting("backend") or AUTO
        for reason in reasons:
            self._console.info(reason)
        try:
            packages = installer.drop_unfit(installer.select_release(tag, _read_install_setting("mirror"), backend))
        except ExoError as error:  # Nobody has asked for the installation, so the command continues.
            self._console.warning(error.message, *error.hints)
            return
        sizes = ", or else ".join(f"{each.variant} ({format_bytes(each.size_bytes)})" for each in packages)
        if self._ask(f"Download llama.cpp {tag} for {sizes}, and restart the node?", "exo engine install"):
            installer.install(packages)
            self._restart_node()

    def _offer_trust(self, state: State, node_id: str) -> None:
        server = state.nodes[node_id].facts.llama_rpc if node_id in state.nodes else None
        if server and server.is_exposed and self._may_split(state) and self._host.is_interactive:
            self._console.info(EXPOSED_RPC_NOTICE)
            if self._ask("Trust them all, and restart the node?", "exo node restart --trust-local-users"):
                try:
                    self._restart_node("--trust-local-users")
                except FailedError:  # A service refuses new options, and has printed the command that sets them.
                    self._console.warning("the node still lacks --trust-local-users, so a split may leave a GPU idle")

    def _ask(self, question: str, command: str) -> bool:
        """Return whether the answer is yes. After an explicit no, chat and launch stop asking."""
        answer = self._console.ask(f"{question} [y/N]").strip().lower()
        if answer in ("y", "yes"):
            return True
        if answer in ("n", "no"):
            with suppress(OSError):
                self._refusal_marker.touch()
        self._console.hint(Hint(command, "to do this later"))
        return False

    def _restart_node(self, *options: str) -> None:
        """Restart the node. An on-demand one is only stopped, because the command starts its own."""
        self._was_stopped = True
        with self._host.connect() as client:
            if "on_demand" in client.hello:
                if client.call(rpc.instances())["items"]:
                    raise ConflictError("another command is using the node with its old build", "exo node stop")
                stop_node(client, STOP_TIMEOUT_SECONDS, self._console.progress)
                return
        command = [sys.executable, "-P", "-m", "exo_cli", "node", "restart", *options]
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            raise FailedError("the node has not restarted", "exo doctor")


def _read_install_setting(option: str) -> str | None:
    setting = Settings().find(f"engine.install.{option}")
    return str(setting.value) if setting else None
