"""Offer what the local node lacks to use the cluster's GPUs: a recent llama.cpp, and `--trust-local-users`."""

import re
import subprocess
import sys
import time
from contextlib import suppress

from exo_cli.api import ConflictError, ExoError, FailedError, Hint, Host, UnavailableError, rpc
from exo_cli.cmdutil.hardware_checks import check_peer_gpus, fetch_state, load_start_options
from exo_cli.config.settings import Settings
from exo_cli.engine.client.daemon import STOP_TIMEOUT_SECONDS, stop_node
from exo_cli.engine.core.state import State
from exo_cli.engine.system.gpu.idle_gpus import EXPOSED_RPC_NOTICE, advise, lacks_nvidia_driver, splits_need_llamacpp
from exo_cli.engine.system.software.llama_server import (
    AUTO,
    DEFAULT_RELEASES,
    PINNED_RELEASE,
    find_installed_program,
    find_llama_server,
    read_version,
    resolve_setting,
)

_FOUNDING_SECONDS = 5.0


class GpuSetup:
    """The offers of one command. `expects_peers` means that the command creates or joins a cluster."""

    def __init__(self, host: Host, *, expects_peers: bool) -> None:
        self._host = host
        self._console = host.console
        self._expects_peers = expects_peers
        self._refusal_marker = host.paths.state / "gpu-setup-declined"
        self._was_stopped = False
        self._tag = _read_install_setting("release") or PINNED_RELEASE

    def run(self) -> bool:
        """Ask, or in a script only warn. Return whether the node has closed its connections. Raises ExoError."""
        if self._was_refused() and not self._expects_peers:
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

    def offer_newer_build(self) -> None:
        """After a model needed llama.cpp or a newer one, offer the pinned release unless this machine has it."""
        options = load_start_options(self._host)
        if options.client or not self._can_offer_build():
            return
        program = find_llama_server()
        if program is not None and not self._is_older(read_version(program).number or 0):
            return
        if self._ask_to_install() and self._try_upgrade():
            self._console.hint(Hint.advice("run the command again"))

    def _was_refused(self) -> bool:
        """Whether the user has said no since the pinned release last changed."""
        with suppress(OSError):
            return self._refusal_marker.read_bytes() == PINNED_RELEASE.encode()
        return False

    def _can_offer_build(self) -> bool:
        has_own_build = resolve_setting(load_start_options(self._host).llama_server) != AUTO
        return self._host.is_interactive and not has_own_build

    def _is_older(self, build_number: int) -> bool:
        """Whether a build precedes the release on offer. `latest` counts as the pinned one."""
        tag = self._tag if re.fullmatch(r"b[0-9]{1,9}", self._tag) else PINNED_RELEASE
        if tag == PINNED_RELEASE and f"b{build_number}" in DEFAULT_RELEASES:  # It may have stood in for that.
            return False
        return build_number < int(tag[1:])

    def _may_split(self, state: State) -> bool:
        """Whether a split may need llama.cpp here. The first node of a cluster cannot know who will join."""
        return splits_need_llamacpp(state) if len(state.nodes) > 1 else self._expects_peers

    def _offer_build(self, state: State, node_id: str) -> None:
        facts = state.nodes[node_id].facts
        can_offer = self._can_offer_build()
        gpus = {gpu.device_id: gpu for gpu in facts.devices if gpu.backend != "metal"}  # MLX drives a Mac's GPU.
        reasons = list[str]()
        for device_id, advice in advise(list(gpus.values()), "llamacpp").items():
            if can_offer and not lacks_nvidia_driver(gpus[device_id]):
                reasons.append(advice.message)
            else:
                self._console.warning(advice.message, advice.commands[0])
        if can_offer and facts.llama_rpc is None and self._may_split(state):
            reasons.append("To split a model with a PC's GPU, each machine needs llama.cpp. Macs alone do not.")
        for reason in reasons:
            self._console.info(reason)
        if reasons:
            if self._ask_to_install():
                self._install()
        elif can_offer:
            self._offer_upgrade(state)

    def _offer_upgrade(self, state: State) -> None:
        """Offer to replace a build that exo has installed, if it is older. No later release has ROCm."""
        installed = _read_installed_name()
        if installed is None or not self._is_older(int(installed["number"])) or installed["backend"] == "rocm":
            return
        self._console.info(f"llama.cpp b{installed['number']} is out of date, and may not run the newest models.")
        if len(state.nodes) > 1:
            self._console.info("Upgrade the other machines too, because a split needs the same build on each.")
        if self._ask_to_install():
            self._try_upgrade()

    def _ask_to_install(self) -> bool:
        """Ask before the first request to GitHub, which alone knows the size of the download."""
        return self._ask(f"Download llama.cpp {self._tag} (under 1 GB), and restart the node?", "exo engine install")

    def _try_upgrade(self) -> bool:
        """Like `_install`, but keep a GPU's backend. Any failure is only a warning, because the old build remains."""
        installed = _read_installed_name()
        backend = installed["backend"] if installed else "cpu"
        try:
            return self._install(AUTO if backend == "cpu" else backend)
        except ExoError as error:
            self._console.warning(error.message, *error.hints)
            return False

    def _install(self, default_backend: str = AUTO) -> bool:
        """Install the release and restart the node. If no build for this machine is found, warn and return False."""
        from exo_cli.commands.engine.installer import Installer

        installer = Installer(self._host)
        backend = _read_install_setting("backend") or default_backend
        try:
            packages = installer.select_release(self._tag, _read_install_setting("mirror"), backend)
            packages_to_try = installer.drop_unfit(packages)
        except ExoError as error:
            self._console.warning(error.message, *error.hints)
            return False
        for line in installer.describe(packages_to_try):
            self._console.info(line)
        installer.install(packages_to_try)
        self._restart_node()
        return True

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
        """Return whether the answer is yes. After an explicit no, chat and launch stop asking until the pin moves."""
        answer = self._console.ask(f"{question} [y/N]").strip().lower()
        if answer in ("y", "yes"):
            return True
        if answer in ("n", "no"):
            with suppress(OSError):
                self._refusal_marker.write_text(PINNED_RELEASE)
        self._console.hint(Hint(command, "to do this later"))
        return False

    def _restart_node(self, *options: str) -> None:
        """Restart the node. An on-demand one is only stopped, because the command starts its own."""
        self._was_stopped = True
        try:
            client = self._host.connect()
        except UnavailableError:  # An on-demand node has exited during the download.
            return
        with client:
            if "on_demand" in client.hello:
                if any(each["status"] != "failed" for each in client.call(rpc.instances())["items"]):
                    raise ConflictError("another command is using the node with its old build", "exo node stop")
                stop_node(client, STOP_TIMEOUT_SECONDS, self._console.progress)
                return
        command = [sys.executable, "-P", "-m", "exo_cli", "node", "restart", *options]
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            raise FailedError("the node has not restarted", "exo doctor")


def _read_installed_name() -> re.Match[str] | None:
    """Return the `number` and `backend` of the build that exo has installed. Its folder is named after them."""
    program = find_installed_program()
    return re.match(r"b(?P<number>[0-9]{1,9})-(?P<backend>[a-z]+)", program.parent.name) if program else None


def _read_install_setting(option: str) -> str | None:
    setting = Settings().find(f"engine.install.{option}")
    return str(setting.value) if setting else None
