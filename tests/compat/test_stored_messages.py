"""The messages that logs, recordings and a node's files contain decode, and encode to the same JSON."""

import json

import pytest
from pydantic import TypeAdapter

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.protocol.beacon import derive_beacon_key, encode_beacon
from exo_cli.engine.core.protocol.commands import Command
from exo_cli.engine.core.protocol.messages import Vote, decode_envelope, encode_envelope
from exo_cli.engine.core.protocol.secret import parse_secret
from exo_cli.engine.net.pake import SessionKey
from exo_cli.engine.system.home.known_peers import KnownPeers
from tests.compat.fixtures import RELEASES, assert_superset

MESSAGE_TYPES = {
    "commands": Command,
    "events": Event,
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


def test_peer_messages():
    for sample in read_samples("peer"):
        expected, *expected_payload = sample.split(b"\0")
        actual, *payload = encode_envelope(decode_envelope(sample)).split(b"\0")
        assert (json.loads(actual), payload) == (json.loads(expected), expected_payload)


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
