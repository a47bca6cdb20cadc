"""Seeded properties of `exo batch` on a real node whose model echoes the prompt."""

import itertools
import json
import os
import random

import pytest

from tests.e2e.cluster import wait_until
from tests.support.tables import read_table, write_table

OUTPUTS = ("csv", "tsv", "xlsx", "jsonl")
PIECES = [*'aB7é日🙂,;|\t\n""\'{}\\:=+-@%.?<&  ', "output", "{a}", '","', "\u2028", "_x000D_", "#N/A"]
FORMATS = list(itertools.product((*OUTPUTS, "tab"), OUTPUTS))


def list_seeds(count, in_ci):
    return [
        pytest.param(seed, marks=pytest.mark.long if seed in in_ci else pytest.mark.accept) for seed in range(count)
    ]


@pytest.fixture(scope="module")
def log(homes_root):
    return homes_root / "batch-property-requests.jsonl"


@pytest.fixture(scope="module")
def home(new_home, script, log):
    home = new_home()
    home.start("--no-fsync", engine=script("seats 3", f"record {log}", "sleep 0.01", "echo"))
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
            elif target != "jsonl" and (text.lstrip().startswith(tuple("=+-@")) or text.startswith("\t")):
                assert cell.removeprefix("'") == text
                assert cell == text or "got an apostrophe" in result.err
            else:
                assert cell == text


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", list_seeds(8, in_ci=()))
def test_any_edits_trials_and_kills_end_with_the_answers_of_a_fresh_run(home, log, tmp_path, seed):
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
        log.write_text("")
        return home.spawn("batch", path, "-m", "tuned", "--out", out, *options)

    for step in rng.sample(["run", "run", "kill", "kill", "preview", "subset"], k=6):
        name = rng.choice(list(choices))
        settings[name] = rng.choice(choices[name])
        rows[rng.randrange(len(rows))] = draw_row()
        rng.shuffle(rows)
        job = spawn(rows[:2] if step == "subset" else rows, out, *(("--preview", 2) if step == "preview" else ()))
        if step == "kill":
            wait_until(lambda job=job: log.read_text().count("\n") > 2 or job.process.poll() is not None, "some rows")
            job.process.kill()
            job.process.wait()
            if journal.exists() and journal.stat().st_size > 200:
                os.truncate(journal, journal.stat().st_size - rng.randrange(60))
        else:
            job.wait().ok()

    spawn(rows, out).wait().ok()
    spawn(rows, out.with_stem("fresh")).wait().ok()
    finished = read_table(out)
    assert [row[:4] for row in finished] == [row[:4] for row in read_table(out.with_stem("fresh"))]
    spawn(rows[:1], out, "--seed", 1).wait().ok()
    spawn(rows, out).wait().ok()
    assert (read_table(out), log.read_text()) == (finished, "")
