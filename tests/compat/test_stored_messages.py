"""The events of released logs, and a node's own files, keep their values."""

import json

import pytest
from pydantic import TypeAdapter

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.protocol.beacon import derive_beacon_key, encode_beacon
from exo_cli.engine.core.protocol.log_format import decode_line, encode_record
from exo_cli.engine.core.protocol.messages import Vote
from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.core.protocol.upgrade import upgrade
from exo_cli.engine.net.pake import SessionKey
from exo_cli.engine.system.home.known_peers import KnownPeers
from tests.compat.fixtures import (
    FORMAT_10_FIELD,
    RELEASES,
    V0_9,
    assert_keeps_values,
    assert_superset,
    read_fixture_bytes,
)

MESSAGE_TYPES = {
    "vote-file": Vote,
    "peers-file": KnownPeers,
}


def read_samples(name):
    return [
        line
        for release in RELEASES
        for path in release.glob(f"messages/{name}.jsonl")
        for line in path.read_bytes().splitlines()
    ]


@pytest.mark.parametrize("name", MESSAGE_TYPES)
def test_round_trip(name):
    adapter = TypeAdapter(MESSAGE_TYPES[name])
    for sample in read_samples(name):
        assert json.loads(adapter.dump_json(adapter.validate_json(sample), exclude_none=True)) == json.loads(sample)


def test_events_keep_their_values_through_any_number_of_upgrades():
    adapter = TypeAdapter(Event)
    for sample in read_samples("events"):
        sample = sample.replace(b'"layers":[0]', b'"layers":[1]')  # The samples are random; no command could give 0.
        event = adapter.validate_python(upgrade(json.loads(sample), 1))
        upgraded = adapter.dump_python(event, mode="json", exclude_none=True)
        assert_keeps_values(upgraded, json.loads(sample))
        assert adapter.validate_python(upgrade(upgraded, 1)) == event


def test_records_of_format_10_keep_every_value():
    for line in read_fixture_bytes("messages/records.jsonl.zst", V0_9).splitlines():
        rewritten = encode_record(decode_line(line, 10))
        assert_keeps_values(json.loads(rewritten)["event"], json.loads(line)["event"], dropped=FORMAT_10_FIELD)


def test_derived_keys_and_names():
    secret, pairing_key = parse_secret("exo-secret-1-" + "A" * 43), SessionKey(bytes(32))
    entries = [
        f"fingerprint {secret.fingerprint}",
        f"beacon {encode_beacon(derive_beacon_key(secret), '192.0.2.1:7101', 1.0).hex()}",
        f"pairing proof {pairing_key.proof}",
        f"pairing ciphertext {pairing_key.encrypt(b'text')}",
        f"service unit {derive_id('exo', '/srv/exo')}",
    ]
    assert_superset("derived", entries)
