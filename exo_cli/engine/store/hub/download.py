"""Bringing the files of a model into a folder. Only the hub process imports this; it may be killed at any time.

A manifest says first what is to come, and keeps the commit that was begun.

The bytes of one file, from the hub to the disk. Only the hub process imports this; it may be killed at any time.

What turns out to be something else than the listed file is begun anew, once.

What the hub has: models by words, and of one the files that a runner needs. Only the hub process imports this.

Of weights that are there more than once, in layouts of several programs, those are taken that mlx-lm reads. Code is
listed with the rest; who fetches says whether it is needed.
"""

import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.errors import BadDataError, FailedError, NotFoundError
from exo_cli.engine.core.models.weight_files import (
    Need,
    has_own_code,
    has_plain_weights,
    is_code,
    is_known,
    layers_by_file,
)
from exo_cli.engine.store.files import (
    CONFIG,
    EVERYTHING,
    INDEX,
    TOKENIZER,
    is_beside_weights,
    missing_files,
    weights_among,
)
from exo_cli.engine.store.hub.http import Answer, Endpoint, PassingError
from exo_cli.engine.store.manifest import (
    Growing,
    Manifest,
    begin,
    bytes_here,
    contradicts,
    held,
    is_plain,
    partial_of,
    read_manifest,
    size_of,
    told_by,
)
from exo_cli.engine.system.files import parsed_json

_LIST_BYTES = 1 << 26
_INDEX_BYTES = 1 << 26
_CONFIG_BYTES = 1 << 22
_FOUND_BYTES = 1 << 22
_FOUND_MOST = 30
_WIDTHS = {"F64": 8, "I64": 8, "U64": 8, "F32": 4, "I32": 4, "U32": 4, "F16": 2, "BF16": 2, "I16": 2, "U16": 2}
_PERMANENT: dict[str, object] = {"permanent": True}


def listing(hub: Endpoint, name: str) -> Manifest:
    """The files of `org/name[@revision]`, at the commit which that is now.

    Raises:
        ExoError: the hub refuses, or has nothing there that can be run.
    """
    wanted, places = _listed(hub, name)
    if len(set(places.values())) < 2:
        return wanted
    facts = _json(hub, name, _path(wanted.repository, wanted.commit, CONFIG), _CONFIG_BYTES)
    is_cut = is_known(facts) and has_plain_weights(facts, wanted.files.__contains__)
    return replace(wanted, layers=layers_by_file(places)) if is_cut else wanted


def _listed(hub: Endpoint, name: str) -> tuple[Manifest, dict[str, str]]:
    """The files, and in which of them the index says that each weight is."""
    repository, _, revision = name.partition("@")
    told = _json(hub, name, f"/api/models/{repository}/revision/{revision or 'main'}?blobs=true", _LIST_BYTES)
    try:
        commit, siblings = str(told["sha"]), cast("list[dict[str, Any]]", told["siblings"])
        entries = {str(entry["rfilename"]): entry for entry in siblings if is_plain(str(entry["rfilename"]))}
        if not is_plain(commit):  # mirrors may count in their own way
            raise ValueError
    except (KeyError, TypeError, ValueError):
        raise BadDataError(f"the hub at {hub.address} lists no files of {name}", details=_PERMANENT) from None
    index = _json(hub, name, _path(repository, commit, INDEX), _INDEX_BYTES) if INDEX in entries else None
    weights = _weights(name, entries, index)
    files, hashes = dict[str, int](), dict[str, str]()
    for file in sorted(file for file in entries if is_beside_weights(file) or is_code(file) or file in weights):
        files[file], hashes[file] = _known(entries[file]) or _asked(hub, name, _path(repository, commit, file))
    places = cast("dict[object, object]", index["weight_map"]) if index else {}
    if set(map(str, places.values())) != set(weights):
        places = {}  # A stale index cannot tell which files a shard needs.
    return Manifest(repository, commit, files, hashes), {str(weight): str(file) for weight, file in places.items()}


def config(hub: Endpoint, name: str) -> dict[str, object]:
    """What a card is made of; of the files, the configuration alone is read, and that of a tokenizer beside code."""
    wanted, _ = _listed(hub, name)

    def read(file: str) -> dict[str, object]:
        return _json(hub, name, _path(wanted.repository, wanted.commit, file), _CONFIG_BYTES)

    facts, has_code = read(CONFIG), any(map(is_code, wanted.files))
    own_code = has_own_code(facts, read(TOKENIZER) if has_code and TOKENIZER in wanted.files else {})
    weight_bytes = sum(size for file, size in wanted.files.items() if file.endswith(".safetensors"))
    return {"config": facts, "weight_bytes": weight_bytes, "commit": wanted.commit, "own_code": own_code}


def found(hub: Endpoint, words: str) -> dict[str, object]:
    """The models in the format of mlx whose names have the words, those that most people fetch first."""
    wanted = re.sub(r"[^\w.-]+", " ", words).strip()
    facts = "&expand=".join(("", "downloads", "gated", "safetensors"))
    path = f"/api/models?filter=mlx&search={wanted}&sort=downloads&limit={_FOUND_MOST}{facts}"
    try:
        told = parsed_json(b'{"models": %b}' % hub.read("the hub", path, _FOUND_BYTES), "the answer")["models"]
        entries = cast("list[dict[str, Any]]", told)
        models = [_found(each) for each in entries[:_FOUND_MOST]]
    except (KeyError, TypeError, ValueError, NotFoundError):
        raise BadDataError(f"the hub at {hub.address} has no search", details=_PERMANENT) from None
    return {"models": models}


def _found(entry: Mapping[str, Any]) -> dict[str, object]:
    """What is told of a model; its bytes, if the hub says how many numbers of which kind it has."""
    repository, downloads = str(entry["id"]), entry.get("downloads")
    match entry.get("safetensors"):
        case {"parameters": dict(counts)} if all(isinstance(count, int) for count in counts.values()):
            size = sum(count * _WIDTHS.get(str(kind), 1) for kind, count in counts.items())
        case _:
            size = None
    return {
        "repository": repository,
        "bytes": size,
        "downloads": downloads if isinstance(downloads, int) else None,
        "gated": bool(entry.get("gated")),
    }


def _weights(name: str, files: Mapping[str, object], index: Mapping[str, object] | None) -> list[str]:
    try:
        weights = weights_among(files, index)
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None
    if missing := [file for file in weights if file not in files]:
        raise BadDataError(f"{name} lacks {missing[0]}, which its index names", details=_PERMANENT)
    if not weights or CONFIG not in files:
        raise NotFoundError(
            f"{name} has no weights as safetensors with a {CONFIG}",
            "look for a repository in the format of mlx-lm, as in mlx-community",
            details=_PERMANENT,
        )
    return weights


def _known(entry: Mapping[str, Any]) -> tuple[int, str] | None:
    """The size and the hash of a file, as the hub lists them; mirrors may leave them out."""
    match entry:
        case {"lfs": {"sha256": str(sha256), "size": int(size)}}:
            return size, sha256.lower()
        case {"size": int(size), "blobId": str(blob)}:
            return size, blob.lower()
        case _:
            return None


def _asked(hub: Endpoint, name: str, path: str) -> tuple[int, str]:
    """The same from who serves the file."""

    def look() -> tuple[int | None, str]:
        with hub.ask(name, path) as answer:
            return answer.total_bytes, told_by(answer.told)

    size, version = hub.patiently(name, look)
    if size is None:
        raise BadDataError(f"the hub at {hub.address} does not say how long {path} is", details=_PERMANENT)
    return size, version if re.fullmatch(r"[0-9a-f]{64}", version) else f"etag:{version}"


def _path(repository: str, commit: str, file: str) -> str:
    return f"/{repository}/resolve/{commit}/{file}"


def _json(hub: Endpoint, name: str, path: str, limit_bytes: int) -> dict[str, object]:
    try:
        return parsed_json(hub.read(name, path, limit_bytes), path.rpartition("/")[2])
    except ValueError as error:
        raise BadDataError(f"{name}: {error}", details=_PERMANENT) from None


_PIECE_BYTES = 1 << 20
_SAY_SECONDS = 0.1
_WORTH_BYTES = 1 << 16


class Progress:
    """How many bytes of a model are here, told when there are more than ever, ten times a second at most."""

    def __init__(self, total_bytes: int, here: Mapping[str, int], say: Callable[[int, int], None]) -> None:
        """So much is here of each file: that is told at once. `say(here, total)` is called from any thread."""
        self._total, self._here, self._say = total_bytes, dict(here), say
        self._lock, self._said_at = threading.Lock(), 0.0
        self.furthest = min(sum(self._here.values()), total_bytes)
        say(self.furthest, total_bytes)

    def has_moved(self, since: int) -> bool:
        """Whether more has come `since` it was that far than a server gives that closes after every byte."""
        return self.furthest - since >= min(_WORTH_BYTES, (self._total - since) // 8)

    def at(self, file: str, count: int) -> None:
        """So much of a file is here."""
        with self._lock:
            self._here[file] = count
            here = min(sum(self._here.values()), self._total)
            if here > self.furthest:
                self.furthest = here
                if time.monotonic() - self._said_at >= _SAY_SECONDS or here == self._total:
                    self._said_at = time.monotonic()
                    self._say(here, self._total)


class Transfer:
    """One file on its way into its folder."""

    def __init__(self, hub: Endpoint, wanted: Manifest, file: str, folder: Path, progress: Progress) -> None:
        """Nothing is looked at yet."""
        self._hub, self._wanted, self._file, self._folder, self._progress = hub, wanted, file, folder, progress
        self._hash = wanted.hashes.get(file, "")
        self._path = f"/{wanted.repository}/resolve/{wanted.commit}/{file}"

    def run(self, copy: Path | None) -> None:
        """Bring the file; what there is of it in `copy`, which may be another file, need not come from the hub.

        Raises:
            ExoError: it cannot be had; `details["permanent"]` says whether another try can help.
            OSError: it cannot be written. What is here stays.
        """
        why = None
        for source in (copy, None):
            with closing(Growing(self._wanted, self._file, self._folder)) as target:
                why = self._fill(target, source)
                if target.finish():
                    return
            self._progress.at(self._file, 0)
        line = f"{self._wanted.repository}: {self._file} {why or 'is not what its hash says'}, twice"
        hint = f"curl -sSIL {self._hub.address}{self._path}  # on the node that fetches"
        raise FailedError(line, hint, code="damaged", details={"permanent": True})

    def _fill(self, target: Growing, copy: Path | None) -> str | None:
        """Bring what is missing; why the rest cannot be had, if it cannot."""
        self._progress.at(self._file, target.here)
        if copy is not None and not target.here:
            with copy.open("rb") as source:
                for piece in iter(lambda: source.read(_PIECE_BYTES), b""):
                    self._write(target, piece)
        tries, furthest = self._hub.tries(self._wanted.repository), self._progress.furthest
        while target.here < target.size:
            try:
                if why := self._receive(target):
                    return why
            except PassingError as error:
                if error.status == 416:
                    return "does not go on where it ended"
                tries.failed(error, moved=self._progress.has_moved(furthest))
                furthest = self._progress.furthest
        return None

    def _receive(self, target: Growing) -> str | None:
        """Take what one connection brings; why it is not of this file, if it is not."""
        with self._hub.ask(self._wanted.repository, self._path, f"{target.here}-" if target.here else "") as answer:
            if answer.start not in {0, target.here}:
                return "does not go on where it ended"
            if answer.total_bytes not in {None, target.size} or contradicts(self._hash, told_by(answer.told)):
                return "is another file on the hub than the one that it lists"
            if answer.start < target.here:
                target.begin()
                self._progress.at(self._file, 0)
            for piece in self._pieces(answer, target):
                self._write(target, piece)
        return None

    def _pieces(self, answer: Answer, target: Growing) -> Iterator[bytes]:
        """What comes until all is here; a connection that gives next to nothing is given up."""
        patience, since, before = self._hub.patience, time.monotonic(), target.here
        while target.here < target.size:
            if not (piece := answer.read()):
                at = f"{target.here} of {target.size} bytes of {self._file}"
                raise PassingError(f"the connection was closed at {at}")
            yield piece
            if (now := time.monotonic()) - since >= patience.slow_seconds:
                if (came := target.here - before) < patience.slow_bytes:
                    raise PassingError(f"{self._file} came too slowly ({came} bytes in {now - since:.0f} s)")
                since, before = now, target.here

    def _write(self, target: Growing, piece: bytes) -> None:
        target.write(piece)
        self._progress.at(self._file, target.here)


Say = Callable[[int, int], None]
# As many as the hub's own library takes at once.
_AT_ONCE = 8
_LOOK_SECONDS = 0.25


def fetch(hub: Endpoint, name: str, folder: Path, copies: list[Path], say: Say, need: Need = EVERYTHING) -> None:
    """Have what is needed of `org/name[@revision]` in `folder`. What a folder of `copies` has of them is not fetched.

    One process at a time does it; others wait, and say how far that one is. `say(here, total)` never decreases.

    Raises:
        ExoError: they cannot be had; `details["permanent"]` says whether another try can help.
        OSError: they cannot be written. What is here stays, and is gone on with.
    """
    if folder.is_symlink():
        raise FailedError(f"{folder} is a link; nothing is fetched through links", details={"permanent": True})
    folder.mkdir(parents=True, exist_ok=True)
    with _alone(folder, need, say):
        if (listed := _recorded(folder, name)) is None:
            listed = listing(hub, name)
            begin(listed, folder)
        wanted, missing = listed.part(need), missing_files(folder, need)
        here = {file: size_of(partial_of(folder, file) if file in missing else folder / file) for file in wanted.files}
        needed, free = wanted.total_bytes - sum(here.values()), shutil.disk_usage(folder).free
        if needed > free:
            raise no_space(name, folder, f"needs {needed} bytes more, {free} are free")
        progress = Progress(wanted.total_bytes, here, say)

        def bring(file: str) -> None:
            found = (copy / file for copy in copies if size_of(copy / file) == wanted.files[file] > 0)
            Transfer(hub, wanted, file, folder, progress).run(next(found, None))

        pool = ThreadPoolExecutor(_AT_ONCE)
        try:
            # Small ones first: what is wrong with the whole repository shows before much has come.
            for done in as_completed(
                [pool.submit(bring, file) for file in sorted(missing, key=wanted.files.__getitem__)]
            ):
                done.result()
        finally:
            # After a failure the others are not waited for: their process ends.
            pool.shutdown(wait=False, cancel_futures=True)


def no_space(name: str, folder: Path | None, why: str) -> FailedError:
    """The disk is full, or would be."""
    details: dict[str, object] = {"permanent": True, "path": str(folder)}
    return FailedError(f"no room for {name} in {folder}: {why}", f"df -h {folder}", code="no_space", details=details)


@contextmanager
def _alone(folder: Path, need: Need, say: Say) -> Iterator[None]:
    """Hold the folder's lock; whoever waits for it can be killed."""
    with ExitStack() as stack:
        told = -1
        while True:
            try:
                stack.enter_context(held(folder))
                break
            except BlockingIOError:
                listed = read_manifest(folder)
                if listed and (here := bytes_here(folder, wanted := listed.part(need))) > told:
                    say(here, wanted.total_bytes)
                    told = here
                time.sleep(_LOOK_SECONDS)
        yield


def _recorded(folder: Path, name: str) -> Manifest | None:
    """What an earlier fetch wrote down: it is gone on with, unless another revision is asked for."""
    recorded, revision = read_manifest(folder), name.partition("@")[2]
    return recorded if recorded and revision in {"", recorded.commit} else None
