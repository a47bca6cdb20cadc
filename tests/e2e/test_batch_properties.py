"""Seeded properties of `exo batch` on a real node whose model echoes the prompt."""

import itertools
import json
import os
import random
import re

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_chat_server import make_event, serve_chat
from tests.support.tables import read_table, write_table
from tests.support.tiny_architectures import write_tiny_model

OUTPUTS = ("csv", "tsv", "xlsx", "jsonl")
PIECES = [*'aB7é日🙂,;|\t\n""\'{}\\:=+-@%.?<&  ', "output", "{a}", '","', "\u2028", "_x000D_", "#N/A"]
FORMATS = list(itertools.product((*OUTPUTS, "tab"), OUTPUTS))


def list_seeds(count, in_ci):
    return [
        pytest.param(seed, marks=pytest.mark.long if seed in in_ci else pytest.mark.explore) for seed in range(count)
    ]


@pytest.fixture(scope="module")
def log(homes_root):
    return homes_root / "batch-property-requests.jsonl"


@pytest.fixture(scope="module")
def home(new_home, script, log):
    home = new_home()
    home.start("--no-fsync", engine=script("slots 3", f"record {log}", "sleep 0.01", "echo"))
    return home


def draw_table(rng, source):
    """Return a header, its rows and a template that uses every column."""
    unwritable = {"tab": ("\t", "\n"), "xlsx": ("_x000D_",)}.get(source, ())
    pieces = [piece for piece in PIECES if piece not in unwritable]

    def draw_text():
        return "".join(rng.choices(pieces, k=rng.randrange(7)))

    names = list(dict.fromkeys(draw_text().strip() or "name" for _ in range(rng.randint(1, 5))))
    rows = ([draw_text() for _ in names] for _ in range(15))
    return names, [row for row in rows if "".join(row).strip()], " ~ ".join(f"{{{name}}}" for name in names)


@pytest.mark.parametrize("seed", list_seeds(2 * len(FORMATS), in_ci=(2, 9)))
def test_every_cell_reaches_the_prompt_and_returns_intact(home, log, tmp_path, seed):
    rng, (source, target) = random.Random(seed), FORMATS[seed % len(FORMATS)]
    names, rows, template = draw_table(rng, source)
    path = write_table(tmp_path / f"in.{source}", [names, *rows], rng.choice(",;|") if source == "csv" else None)
    out = tmp_path / f"out.{target}"
    argv = ("batch", path, "--template", template, "-m", "echo", "--out", out)
    log.write_text("")
    result = home.exo(*argv)
    # A wrong guess about quotes must name the option that corrects it.
    remedy = {"tab": "--no-quotes", "tsv": "--quotes"}.get(source)
    if remedy and remedy in result.err:
        result = home.exo(*argv, remedy)
    result.ok()

    prompts = {json.loads(line)["messages"][0]["content"] for line in log.read_bytes().splitlines()}
    assert prompts >= {" ~ ".join(row) for row in rows}
    header = ["input_output" if name == "output" and target != "jsonl" else name for name in names]
    expected = [[*header, "output"], *([*row, " ".join(" ~ ".join(row).split())] for row in rows)]
    for texts, cells in zip(expected, read_table(out), strict=True):
        for text, cell in zip(texts, cells[: len(texts)], strict=True):
            if not isinstance(cell, str):
                assert cell == float(text.replace(",", ".").replace("%", "e-2"))
            elif target == "xlsx":
                assert cell.replace("_x005F_", "_") == text
            elif target != "jsonl" and re.match(r"'*(\s*[-+=@]|\t)", text):
                assert cell in (text, f"'{text}")
                assert cell == text or "got an apostrophe" in result.err
            else:
                assert cell == text


@pytest.fixture
def place(home, tmp_path, kind):
    """Yield a function that places a model of this kind in one of two variants, and returns its name."""
    folder = write_tiny_model(tmp_path / "tiny", "llama", head_dim=32) if kind == "native" else None

    def place(variant, context_tokens):
        if kind == "preset":
            return "tuned"
        home.delete(*(item["instance_id"] for item in home.call("instances")["items"]))
        if kind == "native":
            options = ("--kv-bits", 4) if variant else ()
            home.exo("place", folder, "--engine", "mlx", "--context", context_tokens, *options, seconds=600).ok()
            return "tiny"
        server.routes["/v1/models"]["data"][0] |= {"id": f"m{variant}", "max_model_len": context_tokens}
        server.events = [make_event("length", content=f"m{variant} filled {context_tokens}")]
        home.exo("adopt", server.url, "--as", "far").ok()
        return "far"

    with serve_chat() as server:
        yield place
        home.delete(*(item["instance_id"] for item in home.call("instances")["items"]))


@pytest.mark.explore
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("seed", "kind"), list(enumerate(["preset"] * 8 + ["native", "adopted"] * 2)))
def test_any_edits_trials_and_kills_end_with_the_answers_of_a_fresh_run(home, log, tmp_path, place, seed, kind):
    rng, out = random.Random(seed), tmp_path / f"out.{OUTPUTS[seed % 4]}"
    journal = tmp_path / "out.xlsx.jsonl" if out.suffix == ".xlsx" else out

    def draw_row():
        return [" ".join(rng.choices("abc", k=rng.randint(1, 6))), rng.choice("xyz")]

    choices = {"limit": (2, 4, 50), "stop": ("b", "c"), "template": ("{text}", "a {text}"), "column": ("p", "q")}
    settings = {name: rng.choice(values) for name, values in choices.items()}
    rows = [draw_row() for _ in range(12)]

    def spawn(rows, out, *options):
        home.call("add_preset", name="tuned", replace=True, stop=[settings["stop"]], **{"from": "smollm2"})
        path = write_table(tmp_path / "in.csv", [["text", settings["column"]], *rows])
        options += ("--template", settings["template"], "--max-tokens", settings["limit"])
        if kind == "native":
            options += ("--temperature", 0)
        log.write_text("")
        return home.spawn("batch", path, "-m", model, "--out", out, *options)

    def measure_journal():
        return journal.stat().st_size if journal.exists() else 0

    for step in rng.sample(["run", "run", "kill", "kill", "preview", "subset"], k=6):
        name = rng.choice(list(choices))
        settings[name] = rng.choice(choices[name])
        rows[rng.randrange(len(rows))] = draw_row()
        rng.shuffle(rows)
        model = place(rng.randrange(2), rng.choice((48, 64)))
        size = measure_journal()
        job = spawn(rows[:2] if step == "subset" else rows, out, *(("--preview", 2) if step == "preview" else ()))
        if step == "kill":
            wait_until(
                lambda job=job, size=size: measure_journal() != size or job.process.poll() is not None, "some rows"
            )
            job.process.kill()
            job.process.wait()
            if measure_journal() > 200:
                os.truncate(journal, measure_journal() - rng.randrange(60))
        else:
            job.wait().ok()

    placements = [(0, 64)]
    if kind != "preset":  # Only the context changes, and then only the variant. A shorter context keeps longer answers.
        settings["limit"] = 50
        placements += [(0, 128), (1, 128)]
    for number, placement in enumerate(placements):
        model = place(*placement)
        fresh = out.with_stem(f"fresh{number}")
        spawn(rows, out).wait().ok()
        spawn(rows, fresh).wait().ok()
        finished = read_table(out)
        assert [row[:4] for row in finished] == [row[:4] for row in read_table(fresh)]
        if number:
            earlier = read_table(out.with_stem(f"fresh{number - 1}"))
            assert [row[2] for row in earlier] != [row[2] for row in finished], "the placement must matter"
    spawn(rows[:1], out, "--seed", 1).wait().ok()
    assert "12 of 12 rows are already done" in spawn(rows, out).wait().ok().err
    assert (read_table(out), log.read_text()) == (finished, "")
