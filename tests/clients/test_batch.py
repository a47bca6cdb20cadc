"""`exo batch` on real engines. tests/faults/test_batch_faults.py interrupts its jobs."""

import base64
import io
import json
import os

import pytest
from PIL import Image

from tests.e2e.cluster import wait_until
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models.embedding_reference import DATA, TINY_TEXTS
from tests.support.batch_jobs import ENDLESS_ROWS, THINGS, count_lines, read_jsonl
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.model
def test_schema_and_context_overflow_on_llamacpp(new_home, tmp_path):
    home, schema = new_home(), {"enum": ["yes", "no"]}
    home.environment |= require_llamacpp_env()
    home.start()
    home.exo("place", "smollm2", "--engine", "llamacpp", "--context", 1024).ok()
    (tmp_path / "schema").write_text(json.dumps(schema))
    rows = "\n".join([*THINGS, "word " * 2000])
    options = ("--template", "Is this alive? {line}", "--json-schema", tmp_path / "schema", "--max-tokens", 32)
    result = home.exo("batch", "-", "--out", tmp_path / "out", "--temperature", 0, *options, stdin=rows, seconds=600)
    result.failed(7, "<stdin>:8: ", "1 of 8 rows")
    *answers, too_long = read_jsonl(tmp_path / "out")
    assert {json.loads(record["output"]) for record in answers} <= {"yes", "no"}
    assert too_long["error"]["code"] == "context_overflow"


def test_embeddings_on_a_temporary_node_equal_those_of_exo_embed(new_home, tmp_path):
    home, text = new_home(), "\n".join(TINY_TEXTS)
    command = "batch", "-", "--out", tmp_path / "out", "--embed", "-m", DATA / "bert"
    home.exo(*command, stdin=text).failed(7, "<stdin>:4: ", "--truncate", "1 of 4 rows")
    kept_ids = [record["id"] for record in read_jsonl(tmp_path / "out")][:3]
    home.exo(*command, "--truncate", stdin=text).ok()
    assert [record["id"] for record in read_jsonl(tmp_path / "out")][:3] == kept_ids
    expected = map(json.loads, home.exo("embed", "--truncate", "-m", DATA / "bert", stdin=text).ok().out.splitlines())
    for record, row in zip(read_jsonl(tmp_path / "out"), expected, strict=True):
        assert record["output"] == pytest.approx(row["embedding"], abs=1e-5)
        assert (record["finish_reason"] == "length") == row["truncated"]


def test_other_weights_repeat_the_rows_and_another_name_does_not(new_home, tmp_path):
    home, model = new_home(), write_tiny_model(tmp_path / "tiny", "llama")
    home.start()

    def run(model):
        options = ("--max-tokens", 4, "--logit-bias", "97=100")
        return home.exo("batch", "-", "--out", tmp_path / "out", "-m", model, *options, stdin="a", seconds=600)

    run(model).ok()
    with (model / "model.safetensors").open("r+b") as file:
        file.seek(-4, os.SEEK_END)
        file.write(b"\0\0\0\x3f")
    assert "already done" not in run(model).ok().err
    assert "already done" in run(model.rename(tmp_path / "renamed")).ok().err


def test_replica_of_a_model_placed_before_the_cluster_grew_is_not_other_weights(new_home, tmp_path):
    """A lone node does not hash what it places, so the second node knows the first replica only by name."""
    first, second, model = new_home(), new_home(), write_tiny_model(tmp_path / "tiny", "llama")
    first.start()
    unhashed_id = first.exo("place", model, "-o", "json").ok().item["instance_id"]
    second.start(name="second", peer=first)
    command = ("batch", "-", "-m", "tiny", "--max-tokens", 4, "--logit-bias", "97=100")
    job = second.spawn(*command, "--out", tmp_path / "long", stdin="\n".join(map(str, range(ENDLESS_ROWS))))
    wait_until(lambda: count_lines(tmp_path / "long"), "some rows")
    first.exo("place", model, "--new", "--nodes", "second", seconds=600).ok()
    assert job.process.poll() is None, job.wait()
    wait_until(lambda: "warning: cannot tell whether a new replica" in job.err, "the notice")
    job.process.kill()

    second.exo(*command, "--out", tmp_path / "out", stdin="a").failed(0, "cannot tell whether the replicas")
    first.delete(unhashed_id)
    second.exo(*command, "--out", tmp_path / "out", stdin="a").failed(0, "already done")


def test_rerank_request(new_home, tmp_path):
    row = json.dumps({"custom_id": "a", "url": "/v1/rerank", "body": {"query": "a", "documents": ["b", "c"]}})
    options = ("--out", tmp_path / "out", "-m", DATA / "modernbert-reranker")
    new_home().exo("batch", "-", *options, stdin=row, seconds=600).ok()
    [record] = read_jsonl(tmp_path / "out")
    assert {result["index"] for result in record["response"]["body"]["results"]} == {0, 1}


def test_image_requests(new_home, script, tmp_path):
    home, buffer = new_home(), io.BytesIO()
    Image.new("RGB", (64, 64)).save(buffer, "PNG")
    png = base64.b64encode(buffer.getvalue()).decode()
    home.start(engine=script(f"image {png}"))
    bodies = {"generations": {}, "edits": {"images": [{"image_url": f"data:image/png;base64,{png}"}]}}
    rows = [{"custom_id": k, "url": f"/v1/images/{k}", "body": {"prompt": "a", **v}} for k, v in bodies.items()]
    home.exo("batch", "-", "--out", tmp_path / "out", "-m", "paint", stdin="\n".join(map(json.dumps, rows))).ok()
    assert [record["response"]["body"]["data"] for record in read_jsonl(tmp_path / "out")] == [[{"b64_json": png}]] * 2
