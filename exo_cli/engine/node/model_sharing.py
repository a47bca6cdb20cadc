"""A model store that works with its peers: it downloads from the cluster first, and from the hub only the rest.

`model_server` is the serving side of a transfer and `peer_download` the receiving side. A *card* is a model's metadata.
A local model has no hub commit: it is *pinned* to the `digest` of its files, and `origin` is the node that supplied it.
A card's `revision` is its hub commit or its digest. Peers request a model's files by that revision.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.diagnostics import SOURCE_LOST
from exo_cli.engine.core.errors import BadDataError, ExoError, UnavailableError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.links import best_link
from exo_cli.engine.core.models.gguf_header import Header
from exo_cli.engine.core.protocol.messages import (
    Checksums,
    GetChecksums,
    GetModelCard,
    GetModelInventory,
    Message,
    ModelCardResponse,
    ModelInventory,
    ModelRequest,
)
from exo_cli.engine.core.protocol.model_sharing import DownloadCoordinator
from exo_cli.engine.core.state import State
from exo_cli.engine.node.model_server import CARD_WAIT_SECONDS, ModelKey, ModelServer
from exo_cli.engine.node.peer_download import (
    QUERY_TIMEOUT_SECONDS,
    PeerDownloader,
    RequestPeer,
    query_peers,
    read_peer_headers,
)
from exo_cli.engine.store.file_faults import FileFault
from exo_cli.engine.store.hub.client import monotonic_progress
from exo_cli.engine.store.lookup import file_selection
from exo_cli.engine.store.manifest import parse_manifest
from exo_cli.engine.store.models import ModelStore, manual_copy_hint
from exo_cli.engine.store.progress import report_progress
from exo_cli.engine.system.concurrency import run_with_background as run_until_either_returns

HUB_HEAD_START_SECONDS = 4.0
_LOG = logging.getLogger(__name__)
_POLL_SECONDS = 0.25


class _NoSource(NamedTuple):
    """Why no peer supplies a model, a command to suggest to the user, and whether retrying is pointless."""

    reason: str
    hint: str
    is_permanent: bool


class SharingStore(ModelStore):
    """A model store that serves its files to peers and prefers peers to the hub."""

    def __init__(
        self,
        models: Path,
        node_id: str,
        request_peer: RequestPeer,
        state: Callable[[], State],
        environment: Mapping[str, str] | None = None,
        *,
        trusts_code: bool = False,
        conversions: Path | None = None,
    ) -> None:
        """`request_peer(address, message, timeout)` sends a request to a peer's data socket."""
        super().__init__(models, environment, trusts_code=trusts_code, conversions=conversions)
        self._node_id = node_id
        self._request_peer = request_peer
        self._state = state
        self._coordinators = dict[ModelKey, DownloadCoordinator]()
        self._last_sources = dict[ModelKey, tuple[str, str]]()  # node ID and name, until the download completes
        self._server = ModelServer(self, node_id, state, self._coordinators)

    async def handle_request(self, source: str, body: ModelRequest) -> Message:
        return await self._server.handle_request(source, body)

    # Metadata

    async def _remote_card(self, name: str) -> ModelCard:
        """Return a model's card from the hub or a peer, whichever answers first. If both fail, raise the hub's error.

        The hub knows the latest commit, so peers are asked only once it has failed or used up its head start.
        """
        received_cards = list[ModelCard]()
        hub_errors = list[ExoError]()
        hub_failed = trio.Event()
        read_hub_card = super()._remote_card

        async def ask_hub() -> None:
            """Return only if the hub supplies the card."""
            try:
                received_cards.append(await read_hub_card(name))
            except ExoError as error:
                hub_errors.append(error)
                hub_failed.set()
                await trio.sleep_forever()  # This is cancelled when `ask_peers` returns.

        async def ask_peers() -> None:
            """Return once a peer supplies the card, or once the peers and the hub have all failed."""
            with trio.move_on_after(HUB_HEAD_START_SECONDS):
                await hub_failed.wait()
            if card := await self._peer_card(name):
                received_cards.append(card)
            else:  # No peer has the card, but the hub may still answer.
                await hub_failed.wait()

        await run_until_either_returns(ask_hub, ask_peers)
        if not received_cards:
            raise hub_errors[0]
        return received_cards[0]

    async def _peer_card(self, name: str) -> ModelCard | None:
        """Return a peer's card for `name`, preferring a placed revision, or None. Waits while a peer is hashing."""
        request = GetModelCard(model_id=name)
        timeout_seconds = CARD_WAIT_SECONDS + QUERY_TIMEOUT_SECONDS  # A peer may first have to hash its files.
        while True:
            responses = await query_peers(self._request_peer, self._peer_addresses(), request, timeout_seconds)
            offers = {node_id: body for node_id, body in responses.items() if isinstance(body, ModelCardResponse)}
            offered_cards = (offer.card for offer in offers.values())
            cards = [card for card in offered_cards if card and card.model_id == name and card.revision]
            if cards:
                placed_revisions = {instance.model_card.revision for instance in self._state().instances.values()}
                _LOG.info("using the metadata of %s from a peer", name)
                return max(cards, key=lambda card: card.revision in placed_revisions)
            busy_id = next((node_id for node_id, offer in offers.items() if offer.hashing), None)
            if busy_id is None:
                return None
            await report_progress(f"{offers[busy_id].hashing} on {self._node_name(busy_id)}")

    async def gguf_headers(self, card: ModelCard) -> list[Header]:
        """Return the headers of a GGUF model's parts, from a peer if this node lacks the files."""
        if card.source != "gguf" or not card.revision:  # Peers identify a model's files by its revision.
            return await super().gguf_headers(card)
        local_path = await trio.to_thread.run_sync(self.find, card)
        if local_path is None:
            addresses = self._peer_addresses()
            responses = await self._query_inventories(addresses, card.model_id, card.revision)
            for node_id, response in responses.items():
                manifest = parse_manifest(response.manifest) if isinstance(response, ModelInventory) else None
                if manifest is None:
                    continue
                with suppress(ValueError, trio.BrokenResourceError, trio.TooSlowError):  # Try the next peer.
                    return await read_peer_headers(self._request_peer, addresses[node_id], card.model_id, manifest)
        return await super().gguf_headers(card)

    async def _query_inventories(self, addresses: dict[str, str], model_id: str, revision: str) -> dict[str, Message]:
        """Ask peers which files of a model they have, and return the responses of the reachable peers by node ID."""
        # `waits=False` tells the peers that this node is only asking, and is not waiting to download from the hub.
        request = GetModelInventory(model_id=model_id, commit=revision, waits=False)
        return await query_peers(self._request_peer, addresses, request)

    # Integrity

    async def add_digest(self, card: ModelCard) -> ModelCard:
        card = await super().add_digest(card)
        if card.digest:
            self._server.offer(card)
        return card

    async def compare_ranks(self, instance: Instance) -> None:
        """Raise BadDataError if another rank has a different config or different weights.

        Every rank asks after hashing its own files, so of any two, at least the later one sees the other's checksums.
        """
        card = instance.model_card
        if card.digest:
            return  # Every rank checks its files against the digest.
        own = await trio.to_thread.run_sync(self._server.rank_checksums, instance)
        addresses = {
            node_id: address for node_id, address in self._peer_addresses().items() if node_id in instance.node_ids
        }
        responses = await query_peers(self._request_peer, addresses, GetChecksums(instance_id=instance.instance_id))
        if unreachable := addresses.keys() - responses.keys():
            _LOG.warning("cannot compare the files of %s with %s", card.model_id, ", ".join(sorted(unreachable)))
        for node_id, response in responses.items():
            theirs = response.files if isinstance(response, Checksums) else {}
            differing = [name for name, checksum in own.items() if name in theirs and theirs[name] != checksum]
            if differing:
                hosts = f"{self._node_name(self._node_id)} and {self._node_name(node_id)}"
                raise BadDataError(
                    f"{differing[0]} of {card.model_id} differs between {hosts}",
                    Hint.advice("delete the instance and the wrong copy, then place the model again"),
                    details={"permanent": True},
                )

    # Download

    async def fetch(
        self, card: ModelCard, on_progress: Callable[[int, int], None], layers: range | None = None
    ) -> Path:
        """Download the needed files from peers where available, and the rest from the hub with `super().fetch`."""
        is_local_model = card.digest is not None
        # `own_code` means that the model needs custom Python code. Only the hub supplies such code, and peers never do.
        lacks_needed_code = bool(card.own_code) and (is_local_model or not self._trusts_code)
        # Skip the peers if there is no revision to ask them for, or if the model could not run even with their files.
        if card.revision is None or lacks_needed_code:
            return await super().fetch(card, on_progress, layers)
        await self.list_snapshots(card.model_id, card.commit)
        key = (card.model_id, card.revision)
        on_progress = monotonic_progress(on_progress)
        while key in self._coordinators:  # another local task is downloading this model
            downloaded_bytes, total_bytes = await trio.to_thread.run_sync(self.download_progress, card, layers)
            on_progress(downloaded_bytes, total_bytes)
            await trio.sleep(_POLL_SECONDS)
        started_at = trio.current_time()
        is_offline = self.is_offline or is_local_model  # The hub cannot supply a local model.
        coordinator = DownloadCoordinator(
            self._node_id, started_at, is_offline=is_offline, layers=layers, link_rate=self._link_rate
        )
        self._coordinators[key] = coordinator
        try:
            if await trio.to_thread.run_sync(self.find, card, layers) is None:
                await PeerDownloader(
                    store=self,
                    card=card,
                    need=file_selection(card, layers),
                    coordinator=coordinator,
                    request_peer=self._request_peer,
                    addresses=self._peer_addresses,
                    on_progress=on_progress,
                    on_source=lambda node_id: self._last_sources.update({key: (node_id, self._node_name(node_id))}),
                ).run()
                # Peers see this status. "fetching" means downloading from the hub, and "nothing" means not downloading.
                coordinator.status = "nothing" if is_offline else "fetching"
            path = await super().fetch(card, on_progress, layers)
        except UnavailableError as error:
            source_id, host = self._last_sources.get(key, ("", ""))
            if source_id and source_id not in await self._query_inventories(self._peer_addresses(), *key):
                error.message = f"{SOURCE_LOST.format(host=host)}: {error.message}"
                error.details["permanent"] = False
            raise
        finally:
            del self._coordinators[key]
        self._last_sources.pop(key, None)
        return path

    async def _find_fault(self, card: ModelCard) -> FileFault | None:
        """Return what is wrong with a local model's files, or None. A missing file counts only on its origin."""
        fault = await super()._find_fault(card)
        if fault and fault.cause is FailureCause.FILE_MISSING and card.origin != self._node_id:
            return None
        return fault

    async def _explain_no_source(self, card: ModelCard) -> tuple[str, str, bool]:
        """Return why no peer supplies a local model, a hint, and whether the failure is permanent."""
        if card.own_code:
            return _NoSource("peers never transfer a model's Python code", manual_copy_hint(card), is_permanent=True)
        if card.origin == self._node_id:
            return _NoSource("no peer has a copy", _place_again_hint(card), is_permanent=True)

        # Ask the node that supplied the model, if it is still a member.
        origin_id = card.origin or ""
        addresses = self._peer_addresses()
        origin_only = {origin_id: addresses[origin_id]} if origin_id in addresses else {}
        responses = await self._query_inventories(origin_only, card.model_id, card.digest or "")
        if origin_id in responses and (problem := self._diagnose_origin(card, origin_id, responses[origin_id])):
            return problem
        return _NoSource("no reachable node has a copy", "exo node list", is_permanent=False)

    def _diagnose_origin(self, card: ModelCard, origin_id: str, response: Message) -> _NoSource | None:
        """Return the permanent problem that the origin's response to an inventory request reveals, if any."""
        host = self._node_name(origin_id)
        if not isinstance(response, ModelInventory):  # Only a node that shares its models answers with an inventory.
            return _NoSource(f"{host} was started with --no-share", manual_copy_hint(card), is_permanent=True)
        if response.doing != "nothing":  # The origin is still hashing or downloading the files, so a retry may succeed.
            return None
        hint = _place_again_hint(card)
        manifest = parse_manifest(response.manifest)
        if manifest is None:  # A node sends a manifest only if it can open a copy that matches the model's digest.
            return _NoSource(f"the files on {host} have changed or cannot be shared", hint, is_permanent=True)
        # A node offers 0 bytes of a symlink that may expose a private file, so such a link looks like a missing file.
        offered_bytes_by_file = response.here
        unavailable = [name for name, size in manifest.files.items() if offered_bytes_by_file.get(name) != size]
        if unavailable:
            reason = f"{unavailable[0]} on {host} is missing or is a symlink to another file"
            return _NoSource(reason, hint, is_permanent=True)
        return None

    def _node_name(self, node_id: str) -> str:
        return self._state().name_of(node_id)

    def _link_rate(self, node_id: str) -> int:
        edge = best_link(self._state(), node_id, self._node_id)
        return (edge.bytes_per_second or 0) if edge else 0

    def _peer_addresses(self) -> dict[str, str]:
        return {
            node_id: node.facts.addresses[0]
            for node_id, node in self._state().nodes.items()
            if node.facts.addresses and node_id != self._node_id
        }


def _place_again_hint(card: ModelCard) -> Hint:
    return Hint(f"exo delete {quote(card.model_id)}", "then place it again")
