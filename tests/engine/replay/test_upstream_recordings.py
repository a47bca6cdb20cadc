"""Upstream exo recordings: replay finds their known faults and reproduces upstream's final state.

Expected values come from the recordings' README and final-state files, never from our own output.
"""

import io
import json
import random
import re
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgpack
import pytest
import zstandard

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.engine.core.protocol.log_format import append_crc
from exo_cli.engine.core.replay.upstream import COUNTED_EVENT_TYPES, TRANSLATORS, UnknownKindError, UpstreamTranslator
from exo_cli.engine.replay import replay
from tests.support.tiers import sample_first

RECORDINGS = Path(__file__).parents[2] / "data" / "recordings"
LLAMA = "mlx-community/Llama-3.2-1B-Instruct-4bit"
LOST_NODE = "d23f0824128b2f330c5c7fd0a6a3a450"
EXPECTED = {
    "clean.bin": [],
    "stale-after-crash.bin": [("stale_runner", "runner-2217beaddbc496cb", 74)],
    "node-lost.bin.zst": [
        ("stale_runner", "runner-795e8229451abd81", 96),
        ("orphan_task", "task-48db40af72158370", 97),
        ("ghost_download", f"{LOST_NODE}/{LLAMA}", 100),
    ],
    "late-status.bin": [("stale_runner", "runner-8ca8181166d22876", 46)],
}


def encode_frames(events):
    bodies = [msgpack.packb(event) for event in events]
    return b"".join(len(body).to_bytes(4, "big") + body for body in bodies)


def load_events(name):
    raw = (RECORDINGS / name).read_bytes()
    raw = zstandard.ZstdDecompressor().decompressobj().decompress(raw) if name.endswith(".zst") else raw
    events, offset = [], 0
    while offset < len(raw):
        size = int.from_bytes(raw[offset : offset + 4], "big")
        events.append(msgpack.unpackb(raw[offset + 4 : offset + 4 + size]))
        offset += 4 + size
    return events


def summarize_findings(result):
    return [(finding["kind"], finding["id"], finding["since_index"]) for finding in result["item"]["findings"]]


@pytest.mark.parametrize(("name", "expected"), EXPECTED.items())
def test_check_finds_exactly_the_known_faults(name, expected):
    result = replay(str(RECORDINGS / name), check=True)
    assert summarize_findings(result) == expected
    assert result["exit_code"] == (1 if expected else 0)
    assert all(finding["until_index"] is None for finding in result["item"]["findings"])
    for finding in result["item"]["findings"]:
        assert (finding["look"] or finding["remedy"]).startswith("curl ")
        assert "#" not in finding["remedy"]


@pytest.mark.parametrize("name", EXPECTED)
def test_replayed_state_matches_upstream_final_state(name):
    result = replay(str(RECORDINGS / name))
    assert normalize_native_state(result["item"]["state"]) == normalize_upstream_state(
        json.loads(final_state_path(name).read_text())
    )
    assert result["revision"] == json.loads(final_state_path(name).read_text())["lastEventAppliedIdx"]


def final_state_path(name):
    return RECORDINGS / f"{name.split('.')[0]}.final-state.json"


def normalize_native_state(state):
    return {
        "runners": {
            runner_id: (entry["status"]["type"], entry["status"].get("error_message"))
            for runner_id, entry in state["runners"].items()
        },
        "instances": {
            instance_id: (
                entry["model_card"]["model_id"],
                {
                    shard["node_id"]: (shard["runner_id"], shard["start_layer"], shard["end_layer"])
                    for shard in entry["shards"]
                },
            )
            for instance_id, entry in state["instances"].items()
        },
        "downloads": {
            (node_id, model_id): (entry["kind"], entry["downloaded_bytes"], entry["total_bytes"])
            for node_id, models in state["downloads"].items()
            for model_id, entry in models.items()
        },
        "tasks": {
            task_id: (entry["type"], entry["task_status"], entry["instance_id"])
            for task_id, entry in state["tasks"].items()
        },
        "nodes": set(state["nodes"]),
    }


def normalize_upstream_state(state):
    def untag(tagged):
        [(kind, inner)] = tagged.items()
        return kind, inner

    def shards(instance):
        assignments = instance["shardAssignments"]
        for node_id, runner_id in assignments["nodeToRunner"].items():
            _, shard = untag(assignments["runnerToShard"][runner_id])
            yield node_id, (runner_id, shard["startLayer"], shard["endLayer"])

    def get_progress(kind, inner):
        total = inner.get("downloadProgress", inner)["total"]["inBytes"]
        done = total if kind == "DownloadCompleted" else inner.get("downloadProgress", inner)["downloaded"]["inBytes"]
        return (kind, done, total)

    downloads = [(node, *untag(entry)) for node, entries in state["downloads"].items() for entry in entries]
    return {
        "runners": {
            runner_id: (untag(entry)[0], untag(entry)[1].get("errorMessage"))
            for runner_id, entry in state["runners"].items()
        },
        "instances": {
            instance_id: (untag(entry)[1]["shardAssignments"]["modelId"], dict(shards(untag(entry)[1])))
            for instance_id, entry in state["instances"].items()
        },
        "downloads": {
            (node, untag(inner["shardMetadata"])[1]["modelCard"]["modelId"]): get_progress(kind, inner)
            for node, kind, inner in downloads
        },
        "tasks": {
            task_id: (untag(entry)[0], untag(entry)[1]["taskStatus"], untag(entry)[1]["instanceId"])
            for task_id, entry in state["tasks"].items()
        },
        "nodes": set(state["topology"]["nodes"]),
    }


@pytest.mark.parametrize("name", sample_first(EXPECTED))
@pytest.mark.parametrize(
    "form", sample_first(["array", "pretty array", "compressed array", "compressed frames", "two frames", "piped"])
)
@pytest.mark.sweep(8)
def test_result_is_independent_of_input_encoding(name, form, tmp_path, monkeypatch):
    events = load_events(name)
    text = json.dumps(events, indent=2 if form == "pretty array" else None).encode()
    framed = encode_frames(events)
    halves = [zstandard.compress(framed[: len(framed) // 3]), zstandard.compress(framed[len(framed) // 3 :])]
    contents = {
        "array": text, "pretty array": text, "compressed array": zstandard.compress(text),
        "compressed frames": zstandard.compress(framed), "two frames": b"".join(halves), "piped": framed,
    }[form]  # fmt: skip
    path = tmp_path / "whatever.txt"
    path.write_bytes(contents)
    if form == "piped":
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BufferedReader(io.BytesIO(contents))))
    result = replay("-" if form == "piped" else str(path), check=True)
    reference = replay(str(RECORDINGS / name), check=True)
    assert (summarize_findings(result), result["item"]["state_hash"]) == (
        EXPECTED[name],
        reference["item"]["state_hash"],
    )


def test_every_upstream_event_type_is_known():
    assert len({*COUNTED_EVENT_TYPES, *TRANSLATORS}) == 32, "22 of version 0.3.70, 1 of older logs and 9 of later ones"
    translator = UpstreamTranslator()
    for kind in (*COUNTED_EVENT_TYPES, *TRANSLATORS):
        if kind in COUNTED_EVENT_TYPES:
            assert translator.translate(kind, {}) is None
            assert translator.counters[f"{kind}_events"] == 1
        else:
            with pytest.raises(ValueError, match=kind):
                translator.translate(kind, {})
    with pytest.raises(UnknownKindError):
        translator.translate("Moon", {})


def test_legacy_runner_deleted_event_is_a_shutdown(tmp_path):
    events = load_events("stale-after-crash.bin")
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames([*events, {"RunnerDeleted": {"runner_id": "runner-2217beaddbc496cb"}}]))
    result = replay(str(path), check=True)
    assert result["item"]["state"]["runners"] == {}
    assert (result["item"]["findings"], result["exit_code"]) == ([], 0)


def test_untranslated_data_is_counted_in_notes():
    notes = replay(str(RECORDINGS / "node-lost.bin.zst"), check=True)["item"]["notes"]
    assert (notes["identities_left"], notes["ChunkGenerated_events"], notes["worker_tasks"]) == (1, 20, 3)


def test_unknown_events_are_counted_or_rejected_when_strict(tmp_path):
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames([*load_events("clean.bin")[:5], {"Moon": {}}, *load_events("clean.bin")[5:]]))
    result = replay(str(path), check=True)
    assert (result["item"]["notes"]["unknown_events"], result["revision"]) == (1, 78)
    with pytest.raises(BadDataError, match=r"record 5 .*'Moon'"):
        replay(str(path), strict=True)


@pytest.mark.long
def test_replay_at_index_matches_fold_of_prefix(tmp_path):
    events = load_events("node-lost.bin.zst")
    path = tmp_path / "cut.bin"
    for index in range(0, len(events), 7):
        path.write_bytes(encode_frames(events[: index + 1]))
        item = replay(str(RECORDINGS / "node-lost.bin.zst"), at=index)["item"]
        assert item["state_hash"] == replay(str(path))["item"]["state_hash"]


@pytest.mark.parametrize("cut", [1, 3, 4, 5, 100])
def test_truncated_recording_is_read_up_to_torn_tail(tmp_path, cut):
    events = load_events("clean.bin")
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames(events) + encode_frames(events[:1])[:cut])
    item = replay(str(path))["item"]
    assert (item["events"], item["torn_tail"]["bytes"]) == (78, cut)
    path.write_bytes(json.dumps(events).encode()[: -cut - 1])
    assert replay(str(path))["item"]["torn_tail"] is not None


@pytest.mark.parametrize("record", [0, 10, 77])
@pytest.mark.parametrize("bit", [16, 20, 22, 28])
def test_corrupt_length_prefix_is_not_a_torn_tail(tmp_path, record, bit):
    events = load_events("clean.bin")
    raw, offset = bytearray(encode_frames(events)), len(encode_frames(events[:record]))
    raw[offset + 3 - bit // 8] ^= 1 << bit % 8
    path = tmp_path / "events.bin"
    path.write_bytes(raw)
    with pytest.raises(BadDataError, match=f"byte {offset}"):
        replay(str(path))


def test_large_event_needs_few_decode_attempts(tmp_path, monkeypatch):
    attempts = []
    decode = json.JSONDecoder.raw_decode
    monkeypatch.setattr(json.JSONDecoder, "raw_decode", lambda *args: attempts.append(1) or decode(*args))
    path = tmp_path / "events.json"
    path.write_text(json.dumps([{"Moon": {"text": "a" * (4 << 20)}}, {"Moon": {}}]))
    assert replay(str(path))["revision"] == 1
    assert len(attempts) < 12


def test_lone_surrogate_becomes_replacement_character(tmp_path):
    text = json.dumps(load_events("stale-after-crash.bin")).replace("Terminated (signal 9)", r"\ud800 \ud83d\ude00")
    path = tmp_path / "events.json"
    path.write_text(text)
    assert "\ufffd \U0001f600" in replay(str(path), check=True)["item"]["findings"][0]["why"]


GARBAGE = {
    "four gigabytes": b"\xff\xff\xff\xff\x81\xa4",
    "zero": b"\x00\x00\x00\x00\x81\xa4",
    "png": b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 10,
    "deep": b"[" + b"[" * 100_000,
    "deep object": b'[{"TaskDeleted":' * 50_000,
    "digits": b'[{"TaskDeleted":{"task_id":' + b"9" * 5000 + b"}}]",
    "deep msgpack": (50_000).to_bytes(4, "big") + b"\x81" * 50_000,
    "a map as a key": (3).to_bytes(4, "big") + b"\x81\x80\x01",
    "numbers": b"[1, 2, 3]",
    "zeros": bytes(100_000),
    "half a record": encode_frames([{"TestEvent": {}}])[:-3],
    "endless whitespace": b"[" + b" " * (9 << 20),
    "half a header": b'{"kind":"exo-log","format":1',
    "unterminated string": b'[{"Moon": {"text": "' + b"a" * (20 << 20),
    "huge array": encode_frames([{"Moon": {"parts": [[]] * (2 << 20)}}]),
    "not utf-8": b'[{"TestEvent": "\xff\xfe"}]',
    "no comma": b'[{"TestEvent": {}} {"TestEvent": {}}]',
    "truncated zstd": zstandard.compress(bytes(1000))[:-5],
    "damaged zstd": b"\x28\xb5\x2f\xfd" + b"\xff" * 100,
    "a state": b'{"lastEventAppliedIdx": 5}',
    "newer": b'{"kind":"exo-log","format":99,"crc":"00000000"}\n',
    "lone surrogate": append_crc(
        b'{"kind":"exo-log","version":"1","cluster_id":"\\ud800","node_id":"a","base_index":-1,"base_term":0,'
        b'"state_hash":"","state":{}}'
    ),
    "bad id": encode_frames([{"TaskDeleted": {"task_id": "\x1b[31m"}}]),
}


@pytest.mark.long
@pytest.mark.parametrize("raw", GARBAGE.values(), ids=GARBAGE)
def test_garbage_is_rejected_with_one_line_error(tmp_path, raw):
    path = tmp_path / "log"
    path.write_bytes(raw)
    with pytest.raises(BadDataError) as caught:
        replay(str(path), check=True, strict=True)
    assert caught.value.exit_code == 12
    assert "\n" not in caught.value.message
    assert len(caught.value.message) < 2000


@pytest.mark.long
def test_decompression_bomb_uses_bounded_memory(tmp_path):
    path = tmp_path / "bomb"
    path.write_bytes(zstandard.compress(bytes(1 << 30)))
    import tracemalloc

    tracemalloc.start()
    try:
        with pytest.raises(BadDataError):
            replay(str(path))
        assert tracemalloc.get_traced_memory()[1] < 320 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("kind", "field"), [("NodeDownloadProgress", "in_bytes"), ("InstanceCreated", "context_length")]
)
def test_infinite_number_is_a_skippable_bad_event(tmp_path, kind, field):
    events = load_events("clean.bin")
    index = next(n for n, event in enumerate(events) if kind in event)
    bad = re.sub(rf'"{field}": [0-9]+', f'"{field}": 1e999', json.dumps(events[index]))
    path = tmp_path / "events.json"
    path.write_text(f"[{', '.join([bad, *map(json.dumps, events)])}]")
    with pytest.raises(BadDataError, match=f"record 0 .*{kind} has a missing or invalid field"):
        replay(str(path))
    assert replay(str(path), skip_bad=True)["item"]["notes"]["damaged_events"] == 1


@pytest.mark.long
def test_deeply_nested_node_id_is_a_skippable_bad_event(tmp_path):
    path = tmp_path / "events.bin"
    for depth in range(850, 1020, 10):
        body = b"\x81\xacNodeTimedOut\x81\xa7node_id" + b"\x91" * depth + b"\x00"
        path.write_bytes(len(body).to_bytes(4, "big") + body + encode_frames(load_events("clean.bin")))
        assert replay(str(path), skip_bad=True)["revision"] == 78


def test_invalid_node_facts_do_not_affect_later_events(tmp_path):
    events = load_events("clean.bin")
    facts_event = next(event for event in events if "ram_total" in json.dumps(event))
    bad = json.loads(re.sub(r'"in_bytes": [0-9]+', '"in_bytes": "much"', json.dumps(facts_event)))
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames([bad, *events]))
    assert replay(str(path), skip_bad=True)["item"]["notes"]["damaged_events"] == 1


@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
@pytest.mark.sweep(12)
def test_random_corruption_raises_only_bad_data_error(tmp_path, seed):
    rng = random.Random(seed)
    original = (
        encode_frames(load_events("late-status.bin")) if seed % 3 else json.dumps(load_events("clean.bin")).encode()
    )
    raw = bytearray(original if seed % 4 else zstandard.compress(original))
    for _ in range(rng.randint(1, 8)):
        start = rng.randrange(len(raw))
        match rng.randrange(4):
            case 0:
                raw[start] ^= 1 << rng.randrange(8)
            case 1:
                del raw[start : start + rng.randrange(50)]
            case 2:
                raw[start:start] = rng.randbytes(rng.randrange(20))
            case _:
                del raw[max(start, 8) :]
    path = tmp_path / "log"
    path.write_bytes(raw)
    with suppress(BadDataError):
        replay(str(path), check=True)


@pytest.mark.explore
def test_fuzzed_logs_of_every_format_are_rejected_in_one_line(tmp_path):
    [segment] = write_segments(tmp_path / "native", generate_events(300)).iterdir()
    corpus = [
        segment.read_bytes(),
        zstandard.compress(segment.read_bytes()),
        encode_frames(load_events("late-status.bin")),
        json.dumps(load_events("clean.bin")).encode(),
        (RECORDINGS / "node-lost.bin.zst").read_bytes(),
    ]
    path, messages = tmp_path / "log", []
    for seed in range(3000):
        rng = random.Random(seed)
        raw = bytearray(rng.choice(corpus))
        for _ in range(rng.randint(1, 6)):
            start, size = rng.randrange(len(raw)), rng.randrange(60)
            raw[start : start + rng.choice([0, size])] = rng.randbytes(rng.choice([0, 1, size]))
        path.write_bytes(raw)
        try:
            replay(str(path), check=True, skip_bad=bool(seed % 2))
        except (BadDataError, NotFoundError) as error:
            messages.append(error.message)
    assert [message for message in messages if "\n" in message] == []


@pytest.mark.long
@pytest.mark.parametrize("name", EXPECTED)
def test_normal_startup_is_never_reported_as_deadlock(name):
    last = replay(str(RECORDINGS / name))["revision"]
    for index in range(last + 1):
        reported = replay(str(RECORDINGS / name), at=index, check=True)["item"]["findings"]
        assert "no_progress" not in {finding["kind"] for finding in reported}, index


def test_upstream_planner_deadlock_is_detected(tmp_path):
    """A rank fails and restarts while its sibling is busy, after which no planner rule applies."""
    events = load_events("stale-after-crash.bin")[:73]
    runner = "runner-2217beaddbc496cb"
    idle = {"RunnerStatusUpdated": {"runner_id": runner, "runner_status": {"RunnerIdle": {}}}}
    shutdown = {"RunnerStatusUpdated": {"runner_id": runner, "runner_status": {"RunnerShutdown": {}}}}
    path = tmp_path / "events.bin"
    path.write_bytes(encode_frames([*events, shutdown, idle]))
    result = replay(str(path), check=True)
    assert [(finding["kind"], finding["id"]) for finding in result["item"]["findings"]] == [
        ("no_progress", "instance-3898d190f9ebdacc")
    ]
    assert result["exit_code"] == 1
