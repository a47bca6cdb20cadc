"""Redaction removes names, secrets and prompts, and preserves errors, hardware and the log's findings."""

import re
import typing
from datetime import datetime
from enum import Enum
from itertools import count
from random import Random

import pytest
from hypothesis import given, settings
from pydantic import BaseModel

from exo_cli.engine.core.events import Event, InstanceCreated, Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_header, encode_record
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import Task
from exo_cli.engine.replay.export import create_redactor
from exo_cli.engine.system.software.vocabulary import load_vocabulary
from tests.support.builders import apply_to_copy, make_instance, make_record
from tests.support.hypothesis_strategies import LOGS
from tests.support.private_values import CAUSES, PrivateValues
from tests.support.tiers import sample

SECRET = "Secret"
PUBLIC_MODEL = "unsloth/Qwen3-Coder-30B-A3B-Instruct-GGUF:Q4_K_M"
DIGEST = "5ec2e7" + "0" * 58
CONSTRAINED_FIELDS = {"strategy": "pipeline", "digest": DIGEST, "pattern": (0,), "cuts": (), "native_bytes": (1, 1)}
CONSTRAINED_FIELDS |= {"batch_tokens": 32}
HARDWARE_FIELDS = {
    "version",
    "build",
    "commit",
    "platform",
    "os_version",
    "family",
    "device_id",
    "name",
    "llamacpp_name",
}
MESSAGE_FIELDS = {"error_message", "last_error", "detail", "cause", "remedy", "problem", "split_refusal", "obstacle"}


def get_union_members(union):
    return typing.get_args(typing.get_args(union)[0])


def fill_with_secrets(kind, secrets):
    """Build a value of type `kind` with a unique secret in every free-form string."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return fill_with_secrets(arguments[0], secrets)
    if origin is typing.Literal:
        return arguments[0]
    if origin is dict:
        return {fill_with_secrets(arguments[0], secrets): fill_with_secrets(arguments[1], secrets)}
    if origin is tuple:
        return tuple(fill_with_secrets(child, secrets) for child in arguments if child is not Ellipsis)
    if arguments:
        return fill_with_secrets(arguments[0], secrets)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        fields = {name: fill_with_secrets(child.annotation, secrets) for name, child in kind.model_fields.items()}
        return kind.model_validate(
            fields | {name: value for name, value in CONSTRAINED_FIELDS.items() if name in fields}
        )
    if isinstance(kind, type) and issubclass(kind, Enum):
        return next(iter(kind))
    factories = {
        str: lambda: f"{SECRET}{next(secrets)}",
        datetime: lambda: datetime.fromisoformat("2026-01-01T00:00:00Z"),
    }
    return factories.get(kind, lambda: kind(1))()


def generate_examples():
    """Yield an example of every event type, and of every runner status and task type."""
    secrets = count()
    for kind in get_union_members(Event):
        event = fill_with_secrets(kind, secrets)
        unions = {"runner_status": RunnerStatus, "task": Task}
        union_field = next((name for name in unions if name in kind.model_fields), None)
        if union_field is None:
            yield event
        else:
            yield from (
                event.model_copy(update={union_field: fill_with_secrets(member, secrets)})
                for member in get_union_members(unions[union_field])
            )


EXAMPLES = list(generate_examples())


@pytest.mark.long
@pytest.mark.parametrize("event", EXAMPLES, ids=lambda event: event.type)
def test_only_hardware_and_messages_survive_redaction(event):
    record = fill_with_secrets(Record, count(1000)).model_copy(update={"event": event, "index": 0})
    state = apply_to_copy(State(), record)
    redactor = Redactor()
    header = SegmentHeader(
        version="1", cluster_id="SecretC", node_id="SecretN", base_index=0, base_term=1, state_hash="", state={}
    )
    assert SECRET.encode() in encode_record(record)
    redacted = encode_record(redactor.redact_record(record)) + encode_header(redactor.redact_header(header, state))
    surviving_fields = set(re.findall(rf'"(\w+)":\[?"{SECRET}', redacted.decode()))
    assert surviving_fields <= HARDWARE_FIELDS | MESSAGE_FIELDS
    assert redacted.count(SECRET.encode()) == len(re.findall(rf'":"{SECRET}', redacted.decode()))
    assert not re.search(rf'"facts":{{"name":"{SECRET}', redacted.decode())
    assert DIGEST.encode() not in redacted


@pytest.mark.parametrize("is_upstream", [False, True])
def test_error_is_scrubbed_unless_upstream_exo_wrote_it(is_upstream):
    redactor = create_redactor()
    fields = {"version": "1", "cluster_id": "c", "node_id": "n", "base_index": 0, "base_term": 1, "state_hash": ""}
    redactor.redact_header(SegmentHeader(**fields, state={}, timed=not is_upstream), State())
    expected = "KeyError ... [omitted: may quote a request]" if is_upstream else "KeyError: rope in ***"
    assert redactor.redact_field("error_message", "KeyError: rope in /home/jo/taxes") == expected


@pytest.mark.parametrize("seed", sample(range(20), 0, rest=pytest.mark.explore))
def test_no_part_of_an_unknown_value_survives_but_the_cause_does(seed):
    rng = Random(seed)
    for _ in range(500):
        values = PrivateValues(rng)
        message = values.message()
        redacted = Redactor(load_vocabulary()).redact_field(rng.choice(sorted(MESSAGE_FIELDS)), message)
        assert values.find_leaks(redacted) == [], (message, redacted)
        assert any(cause in redacted for cause in CAUSES), (message, redacted)


@pytest.mark.parametrize("option", ["name", "listen", "advertise", "peer", "serve", "interface", "prefer_link"])
def test_bare_name_in_a_node_option_is_replaced(option):
    redactor = create_redactor()
    assert redactor.redact_text("cannot use home_server") == "cannot use home_server"
    redactor.learn_names({option: ["home_server"]})
    assert "home" not in redactor.redact_text("cannot use home_server")


@pytest.mark.long
@pytest.mark.parametrize("part", ["'/a/b ", "ggml-", "exo_cli/", "liba-", "health check failed:", "by signal 1 ("])
def test_work_is_not_quadratic(part):
    """With quadratic work, this would outlast any test's time limit."""
    assert create_redactor().redact_messages(part * (300_000 // len(part)))


def test_keyed_aliases_depend_on_the_key_and_not_on_the_order():
    forward = Redactor(alias_key="c-1").redact_field("name", ["desk", "lap"])
    assert Redactor(alias_key="c-1").redact_field("name", ["lap", "new", "desk"])[::-2] == forward
    assert set(Redactor(alias_key="c-2").redact_field("name", ["desk", "lap"])).isdisjoint(forward)
    task_ids = [f"t-{number}" for number in range(2000)]
    assert len(set(Redactor(alias_key="c-1").redact_field("task_id", task_ids))) == len(task_ids)


def test_host_named_after_its_gpu_does_not_garble_errors():
    redactor = create_redactor()
    redactor.learn_names({"name": "cuda.local"})
    assert redactor.redact_text("CUDA error: out of memory") == "CUDA error: out of memory"


def test_examples_cover_every_event_type():
    assert {type(event) for event in EXAMPLES} == set(get_union_members(Event))


@pytest.mark.long
@settings(max_examples=100, deadline=None)
@given(LOGS)
def test_redaction_commutes_with_fold(records):
    redactor, state, redacted = Redactor(), State(), State()
    for record in records:
        apply(state, record)
        apply(redacted, redactor.redact_record(record))
    assert redactor.redact_state(state).dump() == redacted.dump()


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(LOGS)
def test_redaction_preserves_findings_up_to_aliases(records):
    redactor, fold, redacted = Redactor(load_vocabulary()), LogFold(check=True), LogFold(check=True)
    for record in records:
        fold.feed(record)
        redacted.feed(redactor.redact_record(record))
    original_findings = sorted(
        fold.result()["findings"],
        key=lambda finding: (finding["since_index"], finding["kind"], apply_aliases(finding["id"], redactor.aliases)),
    )
    redacted_findings = sorted(
        redacted.result()["findings"], key=lambda finding: (finding["since_index"], finding["kind"], finding["id"])
    )
    assert len(original_findings) == len(redacted_findings)
    for before, after in zip(original_findings, redacted_findings, strict=True):
        assert {**before, "id": "", "why": "", "remedy": ""} == {**after, "id": "", "why": "", "remedy": ""}
        for name in ("id", "why", "remedy"):
            token_pairs = zip(before[name].split(), after[name].split(), strict=True)
            assert all(new in (old, apply_aliases(old, redactor.aliases)) for old, new in token_pairs)


def apply_aliases(text, aliases):
    return re.sub(r"[A-Za-z0-9_.:-]+", lambda match: aliases.get(match[0], match[0]), text)


def test_aliases_are_consistent_and_keep_runner_prefix():
    redactor = Redactor()
    event = InstanceCreated(instance=make_instance("i-abc", ("a", "b")))
    instance = redactor.redact_record(make_record(event, 0)).event.instance
    assert [shard.runner_id for shard in instance.shards] == [f"{instance.instance_id}-0", f"{instance.instance_id}-1"]
    assert [shard.node_id for shard in instance.shards] == [redactor.aliases["a"], redactor.aliases["b"]]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--api-key word apikey=word", "--api-key SECRET ***=SECRET"),
        ("ollama.smithfamily.rs:11434, config.annasmith.de, Annas-MacBook-Pro.Fritz.Box", "***, ***, ***"),
        ("server.home.lan and /mnt/exo_cli/jo/taxes.gguf", "*** and ***"),
        ("peer 10.0.0.7:7101: retrying", "peer ***: retrying"),
        ("at fe80::1c2b:3, [2001:db8::7]:7101 and ab-12-cd-34-ef-56", "at ***, [***]:7101 and ***"),
        ("exo-secret-1-q8XrKZP9YPP2KodCZK4lNVvkpZOrm_jFtiTkvXnveKU.", "***."),
        ("HF_TOKEN=hunter22 and {'api_key': 'hunter22'}", "HF_TOKEN=*** and {'api_key': '***'}"),
        ("cannot open /Volumes/Jo Doe/tax.gguf: Input/output error", "cannot open *** ***: Input/output error"),
        ("cannot read /home/jo/tuned/config.json", "cannot read ***/config.json"),
        ("Attic, ATTIC.example and kim lost acme/lawyer", "host1, host1 and user1 lost m1"),
        ("/home/jo/ggml/src/ggml-cuda.cu:1234: CUDA error", "***/ggml-cuda.cu:1234: CUDA error"),
        ("/opt/jo/libcublas.so.12: undefined symbol", "***/libcublas.so.12: undefined symbol"),
        ("kv 2: general.name str = Acme Lawyer", "kv 2: general.name str = *** m1"),
        ("W llama_context: n_ctx_seq (2048)", None),
        ("ggml_cuda_init: forward compatibility was attempted on Vulkan7", None),
        ("ggml-vulkan.cpp:1234: vk::Queue::submit: ErrorDeviceLost, std::bad_alloc", None),
        ("ggml_backend_cuda_buffer_type_alloc_buffer: 3/30 layers at 3 MiB/s", None),
        ("(00000002:kIOGPUCommandBufferCallbackErrorTimeout) UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY", None),
        ("WARNING exo_cli.engine.net.transport: in hf_hub_download", None),
        (f"{PUBLIC_MODEL} has failed", None),
        ("2026-01-02T03:04:05Z INFO a.b: n-abc lost i-abcdef", "2026-01-02T03:04:05Z INFO a.b: n1 lost ***"),
        ('"/jo/site-packages/trio/_run.py", line 12, in run', '"***/site-packages/trio/_run.py", line 12, in run'),
    ],
)
def test_redact_text_keeps_only_known_words_and_aliases(line, expected):
    redactor = create_redactor()
    redactor.aliases["n-abc"] = "n1"
    redactor.learn_names({"name": "attic.example", "user": "kim", "secret": "word"})
    redactor.learn_names({"model_id": ["acme/lawyer", PUBLIC_MODEL]})
    assert redactor.redact_text(line) == (expected or line)
