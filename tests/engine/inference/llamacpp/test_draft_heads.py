"""MTP, EAGLE-3 and DFlash heads on llama.cpp, with random weights."""

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat, resolve_command
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.llamacpp.server_log import count_buffer_bytes
from exo_cli.engine.runner.protocol import Assign, Generate, Load, Warmup
from exo_cli.engine.store.inventory import read_gguf
from tests.engine.inference.llamacpp.random_gguf import write_draft_head, write_hybrid_model, write_projector
from tests.engine.inference.llamacpp.test_backends import generate, log_verbosely, make_image
from tests.engine.inference.llamacpp_env import (
    BACKEND_ENVS,
    require_lavapipe_env,
    require_llamacpp_env,
    wrap_program,
)
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.builders import make_state
from tests.support.machines import DEVICE_MARGIN_BYTES, make_card_device, make_machine


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("heads")
    return {
        "model": write_hybrid_model(folder / "model.gguf"),
        "plain": write_hybrid_model(folder / "plain.gguf", parts=("model",)),
        "mtp-file": write_hybrid_model(folder / "mtp-file.gguf", parts=("mtp",)),
        "eagle3": write_draft_head(folder / "eagle3.gguf", "eagle3"),
        "dflash": write_draft_head(folder / "dflash.gguf", "dflash"),
        "wide": write_draft_head(folder / "wide.gguf", "eagle3", hidden=128),
        "deep": write_draft_head(folder / "deep.gguf", "dflash", target_layers=(1, 9)),
    }


def place(files, draft, *, model="model", engine="llamacpp", devices=(), context_tokens=256):
    state = make_state(nodes={"a": make_machine("a", 64, *devices)})
    target, head = (ModelFormat(*read_gguf(files[name], name)) if name in files else None for name in (model, draft))
    command = PlaceInstance(
        model_card=target.card, engine=engine, context_tokens=context_tokens, draft=head.card if head else draft
    )
    return plan_placement(state, resolve_command(state, command, target, head)).to_instance("i")


def load(runner, files, draft, **options):
    instance = place(files, draft, **options)
    runner.send(Assign(instance=instance, runner_id=instance.shards[0].runner_id, threads=1))
    runner.send(Load(model_path=str(files["model"]), draft_path=str(files[draft]) if draft in files else None))
    return instance


@pytest.mark.parametrize(
    ("draft", "options", "message"),
    [
        ("mtp", {"model": "plain"}, "found no MTP head in plain"),
        ("wide", {}, "a model of other dimensions"),
        ("deep", {}, "a model of other dimensions"),
        ("none", {"model": "eagle3"}, "is a draft head, not a model"),
        ("none", {"model": "mtp-file"}, "is a draft head, not a model"),
    ],
)
def test_unusable_head_is_refused(files, draft, options, message):
    with pytest.raises(InfeasibleError, match=message):
        place(files, draft, **options)


@pytest.mark.long
@pytest.mark.parametrize(
    ("backend", "drafts"),
    [
        ("llamacpp", ("mtp", "eagle3", "dflash")),
        pytest.param("llamacpp", ("mtp-file",), marks=pytest.mark.numerics),
    ],
)
def test_head_drafts_and_leaves_the_text_unchanged(files, backend, drafts):
    texts = {}
    for draft in ("none", *drafts):
        with RunnerProcess(env=BACKEND_ENVS[backend]()) as runner:
            load(runner, files, draft)
            runner.send(Warmup())
            runner.wait_for_status("RunnerReady")
            done, texts[draft], _ = generate(runner, sampling={"max_tokens": 12})  # Too few for lookup to match.
        assert done.usage.tokens == 12, done
        assert bool(done.usage.draft_tokens) == (draft != "none"), draft
    assert len(set(texts.values())) == 1, texts


@pytest.mark.numerics
@pytest.mark.parametrize("backend", BACKEND_ENVS)
def test_default_head_keeps_the_text_after_an_image_and_in_streams_that_overfill_one_context(tmp_path, backend):
    files = {"model": write_hybrid_model(tmp_path / "model.gguf", has_good_head=True)}
    projector = write_projector(tmp_path / "projector.gguf")
    instance, texts = place(files, None), set()
    [shard] = instance.shards
    for has_head in (False, True):
        plan = shard.offload.model_copy(update={"defaults_to_mtp": has_head, "n_slots": 4, "cache_tokens": 256})
        shard = shard.model_copy(update={"offload": plan})
        instance = instance.model_copy(update={"shards": (shard,)})
        with RunnerProcess(env=BACKEND_ENVS[backend]()) as runner:
            runner.send(Assign(instance=instance, runner_id=shard.runner_id, threads=1))
            runner.send(Load(model_path=str(files["model"]), projector_path=str(projector)))
            runner.send(Warmup())
            runner.wait_for_status("RunnerReady")
            done, text, _ = generate(runner, images=(make_image("red"),), sampling={"max_tokens": 24})
            for name in "abcd":
                messages, sampling = (ChatMessage(role="user", content=name),), Sampling(temperature=0, max_tokens=200)
                runner.send(Generate(task_id=name, params=ChatParams(messages=messages, sampling=sampling)))
            for name in "abcd":
                assert runner.wait_for_done(name, 300).usage.tokens == 200
                text += runner.generated_text(name)
        assert (done.usage.tokens, bool(done.usage.accepted_draft_tokens)) == (24, has_head), done
        texts.add(text)
    assert len(texts) == 1, texts


@pytest.mark.long
def test_program_without_the_kind_of_head_is_refused(files, tmp_path):
    env = wrap_program(tmp_path, require_llamacpp_env(), 'real "$@" | sed "s/draft-dflash//g"')
    with RunnerProcess(env=env) as runner:
        load(runner, files, "dflash")
        assert "has no draft-dflash: run exo engine install" in runner.wait_for_status("RunnerFailed").error_message


@pytest.mark.numerics
@pytest.mark.parametrize("draft", [None, "mtp-file"])
def test_reservation_covers_the_buffers_of_an_mtp_head(draft, tmp_path):
    shape = {"hidden": 1024, "context": 16384}
    files = {
        "model": write_hybrid_model(tmp_path / "model.gguf", **shape),
        "mtp-file": write_hybrid_model(tmp_path / "mtp-file.gguf", parts=("mtp",), **shape),
    }
    devices = [make_card_device(4, llamacpp_name="Vulkan0")]
    with RunnerProcess(env=log_verbosely(tmp_path, require_lavapipe_env())) as runner:
        instance = load(runner, files, draft, devices=devices, context_tokens=16384)
        runner.wait_for_status("RunnerLoaded", 300)
    assert instance.defaults_to_mtp == (draft is None)
    [reported_bytes] = count_buffer_bytes((tmp_path / "log").read_text("latin1").splitlines(), ["Vulkan0"])
    reserved_bytes = instance.shards[0].devices[0].memory_bytes - DEVICE_MARGIN_BYTES
    assert reported_bytes <= reserved_bytes <= 1.25 * reported_bytes
