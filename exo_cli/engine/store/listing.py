"""What the hub has: models by words, and of one the files that a runner needs. Only the hub process imports this.

Of weights that are there more than once, in layouts of several programs, those are taken that mlx-lm reads. Code is
listed with the rest; who fetches says whether it is needed.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.layers import has_plain_weights, is_known, layers_by_file
from exo_cli.engine.core.needs import has_own_code, is_code
from exo_cli.engine.parsed import parsed_json
from exo_cli.engine.store.endpoint import Endpoint
from exo_cli.engine.store.files import CONFIG, INDEX, TOKENIZER, is_beside_weights, weights_among
from exo_cli.engine.store.manifest import Manifest, is_plain, told_by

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
