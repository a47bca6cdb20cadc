"""The input forms and the journal of `exo batch`."""

import csv
import datetime
import fcntl
import re
import resource
from contextlib import closing, contextmanager
from types import SimpleNamespace
from zipfile import ZipFile

import openpyxl
import pytest

from exo_cli.api import (
    BadDataError,
    BadStateError,
    ConflictError,
    Console,
    Host,
    NotFoundError,
    lock_target,
)
from exo_serve.batch.index import RowIndex, build_record_id
from exo_serve.batch.job import Job
from exo_serve.batch.journal import Journal
from exo_serve.batch.layout import Layout
from exo_serve.batch.requests import RequestBuilder, ServedModel
from exo_serve.batch.rows import Row, RowReader
from exo_serve.batch.workbook import Cell, check_output, parse_number, write_workbook
from exo_serve.generation import ChoiceDelta, ChoiceResult

BUILDER = RequestBuilder("m", str, False, None, {"sampling": {}}, {})


def read(tmp_path, name, text, template=None, codec="utf-8", **options):
    (tmp_path / name).write_bytes(text.encode(codec))
    rows = RowReader(print, template, **options).read([str(tmp_path / name)])
    return [row.details["line"] if isinstance(row, BadDataError) else (row.line, row.prompt) for row in rows]


@pytest.mark.parametrize(
    ("name", "text", "template", "expected"),
    [
        ("a", "\none, two\n\n{three}\n", None, [(2, "one, two"), (4, "{three}")]),
        ("a", "x\n", r'Reply {"a": {"b": 1}} or \{c} to {{ line }}', [(1, 'Reply {"a": {"b": 1}} or {c} to x')]),
        ("a", 'id,Prompt\n1,"a\n\n b"\n,\n2,c,\n', None, [(2, "a\n\n b"), (6, "c")]),
        ("a.csv", "sep=;\r\nReport\r\n\r\nA ;b\r\n1,5;{a}\r\n", "{a} {b}", [(5, "1,5 {a}")]),
        ("a.csv", "id,prompt\n1,a,b\n2\n3,\n4,ok\n", None, [2, (3, None), (4, None), (5, "ok")]),
        ("a.csv", "Name,Q1: Comment,What's wrong?\na,b,c", "{Name} {Q1: Comment} {What's wrong?}", [(2, "a b c")]),
        ("a.csv", '"two\nlines",x {y},,n,n\na,b,c,d,e', "{two lines}{x {y}}{(column 3)}{n (column 5)}", [(3, "abce")]),
        ("a.tsv", "prompt\na, b", None, [(2, "a, b")]),
        ("a.json", '[\n{"prompt": "a"},\n\n{"prompt": "b"}]', None, [(1, "a"), (2, "b")]),
        ("a.md", "a\n\nb\n", "Shorten {text}", [(1, "Shorten a\n\nb")]),
        ("a", '{"n": [1], "t": "é"}\n3\n{"n": 1}\n', "{t}{n}", [(1, "é[1]"), 2, (3, "1")]),
        ("a", '{"id": 1}\n{"text": "a"}', "{text}", [(1, None), (2, "a")]),
        ("a", '{"u": {"Name": "a", "t": ["b"], "x": 1}, "u.x": "c"}', "{u.name}{u.t.0}{u.x}", [(1, "abc")]),
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_rows_have_their_prompt_or_the_line_of_their_error(tmp_path, name, text, template, expected, encoding):
    assert read(tmp_path, name, text, template, encoding) == expected


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.csv", 'prompt\nok\n"open\nmore\n', "a.csv:3: invalid CSV"),
        ("a.csv", "id,text\n1,a\n", "no header has a column for {prompt}; this row has: id, text"),
        ("a.csv", "prompt,prompt\n1,a\n", r"has: prompt \(column 1\), prompt \(column 2\)"),
        ("a.jsonl", '{"a": 1}\n{"b": 1}', "no value for {prompt}"),
        ("a.xlsx", "prompt", "as an .xlsx workbook"),
    ],
)
def test_unreadable_file_is_refused(tmp_path, name, text, message):
    with pytest.raises(BadDataError, match=message):
        read(tmp_path, name, text)


def test_blank_placeholder_matches_no_column(tmp_path):
    with pytest.raises(BadDataError, match=r"no header has a column for { };"):
        read(tmp_path, "a.csv", ",,\n1,2,3\n", "{ }")


def test_csv_cell_can_hold_a_long_document(tmp_path):
    assert read(tmp_path, "a.csv", "prompt\n" + "a" * 200_000) == [(2, "a" * 200_000)]


@pytest.mark.parametrize(
    ("name", "text", "options", "prompts", "note"),
    [
        ("a.tsv", 'prompt\n"Best\nCold\n12"\nFine', {}, ['"Best', "Cold", '12"', "Fine"], "with --quotes"),
        ("a.tsv", 'prompt\n"Best\nCold\n12"\nFine', {"quotes": True}, ["Best\nCold\n12", "Fine"], ""),
        ("a.tsv", 'n\tprompt\n1\t"a"\n2\t"b" c', {}, ['"a"', '"b" c'], "with --quotes"),
        ("a.tsv", 'n\tprompt\n1\t"a\n""b"""', {}, ['a\n"b"'], "--no-quotes"),
        ("a.csv", 'n,prompt\n1,"a\n2,b"', {}, ["a\n2,b"], "--no-quotes"),
        ("a.csv", "a, b, c;1\nd;2", {"has_header": False}, ["a, b, c", "d"], "at ';'"),
        ("a.csv", "a;b\nc\nd", {"has_header": False}, ["a;b", "c", "d"], "as one column"),
        ("a.csv", 'prompt\na, b,\n"c"', {}, ["a, b,", "c"], "as one column"),
        ("a.csv", "a,Q: b\n1,2", {"template": "{a}{Q: c}"}, ["1{Q: c}"], "{Q: c} is not a column"),
        ("a.csv", "Title\nprompt\na", {}, ["a"], "skipping the rows above"),
        ("a.jsonl", '{"messages": [{"role": "assistant", "content": "a"}]}', {}, [None], "end with an answer"),
        ("a.csv", "prompt\n日本", {"codec": "gbk", "encoding": "gbk"}, ["日本"], ""),
    ],
)
def test_guess_is_reported(tmp_path, capsys, name, text, options, prompts, note):
    assert [prompt for _, prompt in read(tmp_path, name, text, **options)] == prompts
    assert note in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "codec", "line"),
    [
        ("Dziękuję, świetny", "cp1250", 2),
        ("Teşekkürler", "cp1254", 2),
        ("café", "cp1252", 2),
        ("表示ソフト", "shift_jis", 2),
        ("Zła", "utf-16-le", 1),
        ("Zła", "utf-16-be", 1),
    ],
)
def test_undeclared_encoding_must_be_named(tmp_path, text, codec, line):
    content = f"prompt\r\n{text}\r\n"
    with pytest.raises(BadDataError, match=f"a.csv:{line}: not UTF-8 text") as caught:
        read(tmp_path, "a.csv", content, codec=codec)
    assert "--encoding" in caught.value.hints[0]
    files = RowReader(print).read([str(tmp_path)])
    is_binary = codec.startswith("utf-16")
    assert [(file.prompt, "--encoding" in file.remedy) for file in files] == ([] if is_binary else [(None, True)])
    assert read(tmp_path, "a.csv", content, codec=codec, encoding=codec) == [(2, text)]


@pytest.mark.parametrize("codec", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["Zła", "cafÃ©"])
def test_byte_order_mark_overrides_the_named_encoding(tmp_path, codec, text):
    assert read(tmp_path, "a.csv", f"prompt\n{text}", codec=codec, encoding="cp1252") == [(2, text)]


@pytest.mark.parametrize(
    ("text", "encoding"),
    [("SPÓŁKA", "cp1250"), ("茅", "gbk"), ("日本", "iso2022_jp"), ("cafÃ©", "cp1252")],
)
def test_named_encoding_holds_for_bytes_that_are_also_utf8(tmp_path, text, encoding):
    assert read(tmp_path, "a.csv", f"prompt\n{text}", codec=encoding, encoding=encoding) == [(2, text)]


@pytest.mark.parametrize(("codec", "encoding"), [("utf-8", "utf-16"), ("utf-16-le", "utf-16"), ("utf-8", "idna")])
def test_file_that_the_named_codec_refuses_is_bad_data(tmp_path, codec, encoding):
    with pytest.raises(BadDataError, match="cannot decode"):
        read(tmp_path, "a.csv", "prompt\nab\n", codec=codec, encoding=encoding)


def test_each_file_of_a_folder_is_a_row_except_the_output(tmp_path):
    (tmp_path / "sub").mkdir()
    for name, text in {"a.md": "a\nb", "b.png": "\0\0", "sub/c": "c", ".x": "x", "out": "x", "out.old": "x"}.items():
        (tmp_path / name).write_text(text)
    rows = RowReader(print).read([str(tmp_path)], tmp_path / "out")
    assert [row.prompt or row.problem for row in rows] == ["a\nb", "not a PNG, JPEG, WebP or GIF image", "c"]
    with pytest.raises(ConflictError, match="both input and output"):
        list(RowReader(print).read([str(tmp_path / "out")], tmp_path / "out"))


def test_folder_is_read_as_for_a_chat_and_a_secret_among_names_is_skipped(tmp_path):
    files = {"a.md": "a", "b.gif": "GIF89a", "c.pdf": "%PDF-", "empty.md": " ", "prod.env": "x", "node_modules/x": "x"}
    (tmp_path / "node_modules").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert [row.prompt or row.problem for row in RowReader(print, embeds=True).read([str(tmp_path)])] == ["a"]
    notes, names = [], [str(tmp_path / "a.md"), str(tmp_path / "prod.env")]
    assert [row.prompt for row in RowReader(notes.append).read(names)] == ["a"]
    assert notes == [f"skipped as possibly secret: {names[1]}"]
    assert [row.prompt for row in RowReader(print).read([str(tmp_path / "prod.env")])] == ["x"]


def test_folder_of_workbooks_is_read_with_their_format(tmp_path):
    write_workbook(tmp_path / "a.xlsx", [[Cell("prompt")], [Cell("a")]])
    assert [row.prompt for row in RowReader(print, input_format="xlsx").read([str(tmp_path)])] == ["a"]


def test_picture_is_part_of_its_request_and_other_files_are_named(tmp_path, capsys):
    for name, content in {"a.GIF": b"GIF89a1", "b.gif": b"GIF89a2", "c.pdf": b"%PDF", "d": b"\x89a\n\0"}.items():
        (tmp_path / name).write_bytes(content)
    names = sorted(map(str, tmp_path.iterdir()))
    *pictures, pdf, binary = map(BUILDER.build, RowReader(print, "What is it?").read(names))
    assert {(each.row.prompt, each.capability) for each in pictures} == {("What is it?", "vision")}
    assert len({each.identify(each.to_node_request({}), []) for each in pictures}) == 2
    assert pdf.row.problem == "cannot read PDF files; convert it to text"
    assert binary.row.problem.startswith("not UTF-8 text")
    assert not capsys.readouterr().out


@pytest.mark.parametrize("bad", ['2,"open', '2,"a"b', "2,a,b", "2,a\0", "2,\x81\x81"])
def test_malformed_row_costs_only_itself_with_skip_bad(tmp_path, bad):
    (tmp_path / "a.csv").write_bytes(f'n,prompt\n1,a\n{bad}\n3,c\n4,"d\ne"\n'.encode("latin-1"))
    rows = RowReader(print, skips_bad=True).read([str(tmp_path / "a.csv")])
    prompts = {row.fields["n"]: None if row.problem else row.prompt for row in rows}
    assert prompts == {"1": "a", "2": None, "3": "c", "4": "d\ne"}


@pytest.mark.long
def test_line_that_no_request_holds_costs_only_its_row_with_skip_bad(tmp_path):
    with pytest.raises(BadDataError, match=":3: line is longer") as caught:
        read(tmp_path, "a.csv", f"prompt\r\na\r\n{'x' * (17 << 20)}\r\nb")
    assert "--skip-bad" in caught.value.hints[0]
    rows = RowReader(print, encoding="gbk", skips_bad=True).read([str(tmp_path / "a.csv")])
    assert {row.line: row.problem or row.prompt for row in rows} == {2: "a", 3: "line is longer than 16 MiB", 4: "b"}


@pytest.mark.parametrize("first", ["[1]", "[INFO] export", "{"])
def test_bad_first_row_does_not_make_jsonl_a_document(tmp_path, first):
    assert read(tmp_path, "a.jsonl", first + '\n{"prompt": "a"}', skips_bad=True) == [(1, None), (2, "a")]


def test_own_output_is_read_back_exactly(tmp_path):
    texts = ["- a", "'- a", "''=1", "'a", "'-5", "@bob thanks", "12.50", "-1,200", "5.0%", "100", "007", "0.00001"]
    texts += ["a\r\nb\rc\n\r"]
    write_journal(tmp_path / "out.csv", ["output"], texts)
    assert not write_journal(tmp_path / "out.csv", ["output"], texts, finishes=True)
    write_workbook(tmp_path / "out.xlsx", [map(Cell, Layout(None).names), *([parse_number(text)] for text in texts)])
    for name in ("out.csv", "out.xlsx"):
        assert [row.prompt for row in RowReader(print, "{output}").read([str(tmp_path / name)])] == texts
    assert read(tmp_path, "other.csv", "prompt\n'- a") == [(2, "'- a")]


@pytest.mark.parametrize(
    ("number_format", "expected"),
    [
        ('"€"#,##0.00', "€1,234.50"),
        ("€#,##0.00", "€1,234.50"),
        (r"#,##0.00\ [$€-407];[RED]\-#,##0.00\ [$€-407]", "1,234.50 €"),
        (r'_("$"* #,##0.00_);_("$"* \(#,##0.00\)', "$1,234.50"),
        ('0 "kg"', "1234.5 kg"),
        ('0,"k"', 1234.5),
        ("#,##0.00", 1234.5),
    ],
)
def test_number_reaches_the_prompt_with_its_unit(number_format, expected):
    assert Cell(1234.5, number_format).to_prompt(formats_all_numbers=False) == expected


def test_reused_response_equals_a_new_one():
    def answer(**fields):
        row = Row("in", 1, {"custom_id": "a", "url": "/v1/responses", "body": {"input": "hi", **fields}})
        request = BUILDER.build(row)
        end = ChoiceResult(0, {"finish_reason": "stop", "usage": {"prompt_tokens": 1, "cached_tokens": 0, "tokens": 2}})
        deltas = [ChoiceDelta(0, {"type": kind, "text": kind}) for kind in ("reasoning", "chunk")]
        return request, request.format_result("key", request.parse(), deltas, [end])

    plain, plain_result = answer()
    rich, rich_result = answer(store=False, reasoning={"summary": "auto"}, max_output_tokens=50, prompt_cache_key="k")
    assert rich.fill_echoed_fields(plain_result) == rich_result != plain_result == plain.fill_echoed_fields(rich_result)


def test_workbook_keeps_its_cells_and_is_not_overwritten_once_edited(tmp_path):
    path = tmp_path / "a.xlsx"
    day = Cell(datetime.datetime.fromisoformat("2024-03-01"), "d.m.yy")
    cells = [day, Cell(0.07, "0%"), Cell(12, "0000"), Cell("=1\x1b")]
    assert write_workbook(path, [map(Cell, "abcde"), [*cells, Cell("x" * 40_000)]]) == 1
    check_output(path, 1)
    workbook = openpyxl.load_workbook(path)
    workbook.create_sheet("cover", 0).append(["Report"])
    workbook.save(path)
    [row] = RowReader(print, "{a} {b} {c} {d}").read([str(path)])
    assert (row.prompt, list(row.cells.values())[:4]) == ("2024-03-01 7% 0012 =1\x1b", cells)
    with pytest.raises(ConflictError):
        check_output(path, 1)
    with pytest.raises(NotFoundError, match="no sheet 'x'"):
        list(RowReader(print, sheet="x").read([str(path)]))


def test_input_may_be_named_like_the_output_with_a_suffix(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"prompt": "b"}')
    assert [row.prompt for row in RowReader(print).read([str(tmp_path / "a.jsonl")], tmp_path / "a")] == ["b"]


def test_workbook_may_keep_its_styles_elsewhere(tmp_path):
    write_workbook(tmp_path / "a.xlsx", [[Cell("prompt")], [Cell(45352, "d.m.yy")]])
    with ZipFile(tmp_path / "a.xlsx") as source, ZipFile(tmp_path / "b.xlsx", "w") as target:
        for name in source.namelist():
            target.writestr(name.replace("xl/styles", "styles"), source.read(name))
    assert [row.prompt for row in RowReader(print).read([str(tmp_path / "b.xlsx")])] == ["2024-03-01"]


def test_only_text_that_is_clearly_a_number_becomes_one():
    assert [parse_number(text) for text in ("-1,200.00", "-5%")] == [(-1200, "#,##0.00"), (-0.05, "0%")]
    assert [parse_number(text, has_decimal_comma=True).value for text in ("-12,50", "1.200")] == [-12.5, "1.200"]
    codes = ["007", "+49", "1e5", "1,2", "1" * 16]
    assert [parse_number(text).value for text in codes] == codes


@contextmanager
def open_journal(path, columns, texts):
    """Yield the journal of a job that echoes `texts`, and the request and result of each pending row."""
    with closing(RowIndex()) as index:
        for text in texts:
            index.add_row(BUILDER.build(Row("in", 1, {"output": text}, text)))
        with closing(Journal(path, Layout("," if columns else None, columns or (), ["p"]), index, print)) as journal:
            list(index.match_rows(ServedModel("m", ["w"], {}), "completion"))
            pending = []
            for number, key, request in sorted(index.iter_pending()):
                result = {"id": f"{key}_min1", "output": request.row.prompt, "finish_reason": "stop", "error": None}
                index.finish_row(number, result)
                pending.append((request, result))
            yield journal, pending


def write_journal(path, columns, texts, finishes=False):
    """Return the IDs of the rows that had to run."""
    with open_journal(path, columns, texts) as (journal, pending):
        for request, result in pending:
            journal.append(request, result)
        if finishes:
            journal.finish()
    return [result["id"] for _, result in pending]


def test_id_of_a_request_is_stable(tmp_path):
    """A change would repeat every row of every stored output."""
    assert write_journal(tmp_path / "out", None, ["a"]) == ["row_9d81d0f4dafed87fbabee70e_min1"]


def test_prompt_gives_the_same_request_as_a_conversation_of_it():
    text = " a\ud800 "
    rows = Row("in", 1, {}, text), Row("in", 1, {"messages": [{"role": "user", "content": text}]})
    first, second = (request.identify(request.to_node_request({}), []) for request in map(BUILDER.build, rows))
    assert first == second


def test_order_of_a_schemas_properties_is_part_of_the_request():
    def identify(names, **extra):
        schema = {"name": "s", "schema": {"type": "object", "properties": {name: {} for name in names}}}
        messages = [{"role": "user", "content": "a"}]
        body = {**extra, "messages": messages, "response_format": {"type": "json_schema", "json_schema": schema}}
        request = BUILDER.build(Row("in", 1, {"custom_id": str(extra), "body": body}))
        return request.identify(request.to_node_request({}), ["w"])

    assert identify("ab") == identify("ab", user="u", max_tokens=5) != identify("ba")


@pytest.mark.long
@pytest.mark.parametrize("columns", [None, ["output"]])
def test_file_torn_at_any_byte_is_completed_to_the_same_content(tmp_path, columns):
    path, texts = tmp_path / "out", ['é "a"\r\nb', '","stop","","row_9"\r\n', "c"]
    write_journal(path, columns, texts)
    whole = path.read_bytes()
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        (tmp_path / "out.old").unlink(missing_ok=True)
        write_journal(path, columns, texts)
        assert path.read_bytes() == whole, size


def test_results_survive_other_columns_and_damage(tmp_path):
    out = tmp_path / "out"
    write_journal(out, ["output", "b"], "ab")
    before = out.read_bytes()
    assert len(write_journal(out, ["b", "output"], "acd")) == 2
    assert (tmp_path / "out.old").read_bytes() == before
    out.write_bytes(out.read_bytes().replace(b'"d"', b'"d', 1))
    for texts in ("c", "b", "abc"):
        assert not write_journal(out, ["output"], texts, finishes=True)
    assert b'"d,"d"' in (tmp_path / "out.old").read_bytes()


EDITS = {
    "input": lambda data: data.replace(b'"b"', b'"mine"', 1),
    "line": lambda data: data + b"mine\n",
    "unended line": lambda data: data + b'"mine',
    "inner line": lambda data: data.replace(b"\n", b'\n{"note": "mine"}\n', 1),
    "column": lambda data: data.replace(b"\r\n", b',"mine"\r\n').replace(b"}\n", b', "note": "mine"}\n'),
    "failure": lambda data: data.replace(b'"stop",""', b'"error","mine"').replace(b"null", b'{"message": "mine"}'),
}


@pytest.mark.long
@pytest.mark.parametrize("columns", [None, ["output"]])
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("texts", ["ab", "abc"])
@pytest.mark.sweep(8)
def test_edits_survive_every_rerun(tmp_path, capsys, columns, edit, texts):
    out, old = tmp_path / "out", tmp_path / "out.old"
    write_journal(out, columns, "ab", finishes=True)
    assert not old.exists()
    out.write_bytes(EDITS[edit](out.read_bytes()))
    edited = {line for line in out.read_bytes().splitlines() if b"mine" in line}
    assert edited
    write_journal(out, columns, texts, finishes=True)
    assert edited <= set(out.read_bytes().splitlines()) or "in out.old" in capsys.readouterr().out
    for later in ("x", "ab", "y", "y"):
        write_journal(out, columns, later, finishes=True)
    assert edited <= set(old.read_bytes().splitlines())


@pytest.mark.parametrize("columns", [None, ["b"]])
def test_edited_answer_stays_although_the_backup_has_the_original(tmp_path, columns):
    out = tmp_path / "out"
    for texts in (["first"], ["second"], ["first"]):
        write_journal(out, columns, texts, finishes=True)
    out.write_bytes(b"mine".join(out.read_bytes().rsplit(b"first", 1)))
    edited = out.read_bytes()
    for texts in (["second"], ["first"]):
        assert not write_journal(out, columns, texts, finishes=True)
    assert out.read_bytes() == edited


@pytest.mark.parametrize("columns", [None, ["output"]])
def test_output_and_backup_are_private_from_their_first_record(tmp_path, columns):
    out = tmp_path / "out"
    write_journal(out, columns, "a")
    assert out.stat().st_mode & 0o777 == 0o600
    for texts, finishes in (("b", False), ("b", True)):
        out.chmod(0o644)
        write_journal(out, columns, texts, finishes)
        assert {file.stat().st_mode & 0o777 for file in tmp_path.iterdir()} == {0o600}


def rewrite_sheet(path, old, new):
    """Edit a workbook as a program does that keeps the archive's comment."""
    with ZipFile(path) as source:
        comment, parts = source.comment, {name: source.read(name) for name in source.namelist()}
    with ZipFile(path, "w") as target:
        target.comment = comment
        for name, data in parts.items():
            target.writestr(name, re.sub(old, new, data))


def test_workbook_that_was_edited_in_place_is_not_overwritten(tmp_path):
    write_workbook(tmp_path / "a.xlsx", [[Cell("answer")]])
    rewrite_sheet(tmp_path / "a.xlsx", b"answer", b"mine")
    with pytest.raises(ConflictError):
        check_output(tmp_path / "a.xlsx", 1)


@pytest.mark.parametrize(("saved", "prompt"), [(b"", None), (b"0", None), (b"5", "5")])
def test_formula_without_a_result_fails_only_the_rows_that_need_it(tmp_path, saved, prompt):
    workbook = openpyxl.Workbook()
    for row in (["prompt", "other"], ["=2+3", "a"], ["b", "=2+3"]):
        workbook.active.append(row)
    workbook.save(tmp_path / "a.xlsx")
    rewrite_sheet(tmp_path / "a.xlsx", rb"<v ?/>|<v></v>", b"<v>%s</v>" % saved)
    first, second = RowReader(print).read([str(tmp_path / "a.xlsx")])
    assert (first.prompt, second.prompt, second.problem) == (prompt, "b", None)
    assert prompt or "no saved result" in first.problem


def test_failed_write_leaves_no_part_of_a_record(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with open_journal(tmp_path / "out", None, "ab") as (journal, [first, second]):
        journal.append(*first)
        size = (tmp_path / "out").stat().st_size
        resource.setrlimit(resource.RLIMIT_FSIZE, (size + 10, limits[1]))
        try:
            with pytest.raises(OSError, match="too large"):
                journal.append(*second)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (tmp_path / "out").stat().st_size == size


def test_csv_text_is_never_a_formula(tmp_path):
    texts = ["=A1", " +cmd", "- item", "@SUM(1)", "\tx", "-1.5", "a;=1", "-1+1", "@jo_e"]
    write_journal(tmp_path / "out", ["output"], texts)
    with (tmp_path / "out").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    expected = ["'=A1", "' +cmd", "'- item", "'@SUM(1)", "'\tx", "-1.5", "a;=1", "'-1+1", "@jo_e"]
    assert [row["input_output"] for row in rows] == [row["output"] for row in rows] == expected


@pytest.mark.parametrize("columns", [None, ["prompt"]])
@pytest.mark.parametrize(
    "content", [b'{"prompt": "a"}', b'{"id": "row_1", "prompt": "a"}\n', b"prompt\r\na\r\n", b"\nnotes\n", b"\0\0\0\0"]
)
@pytest.mark.parametrize("name", ["out", "out.old"])
def test_foreign_file_is_refused(tmp_path, columns, content, name):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConflictError):
        write_journal(tmp_path / "out", columns, "a")


def test_link_to_a_new_file_shares_the_lock_of_that_file(tmp_path):
    (tmp_path / "link").symlink_to("out")
    with lock_target(tmp_path / "out", "a", fcntl.LOCK_EX), pytest.raises(ConflictError, match="another exo batch"):
        Job(Host(Console()), BUILDER, None, None).run([Row("-", 1, {"line": "a"}, "a")], tmp_path / "link", None, None)


@pytest.mark.parametrize(
    "body", [{"input": "a", "previous_response_id": "r"}, {"input": [{"type": "item_reference", "id": "r"}]}]
)
def test_reference_to_a_stored_response_is_refused(body):
    row = Row("in", 1, {"custom_id": "a", "url": "/v1/responses", "body": body}, None)
    with pytest.raises(BadDataError, match="whole conversation"):
        RequestBuilder("m", str, False, None, {}, {}).build(row)


@pytest.mark.parametrize(("url", "field"), [("/v1/chat/completions", "messages"), ("/v1/responses", "input")])
@pytest.mark.parametrize(("role", "expected"), [("user", "option"), ("assistant", "option"), ("system", "own")])
def test_system_option_applies_unless_a_row_has_its_own(url, field, role, expected):
    turns = [{"role": role, "content": "own"}, {"role": "user", "content": "hi"}]
    row = Row("in", 1, {"custom_id": "a", "url": url, "body": {field: turns}}, None)
    request = RequestBuilder("m", str, False, "option", {"sampling": {}}, {}).build(row)
    [params] = request.to_node_request({}).choices
    assert [turn["content"] for turn in params["messages"] if turn["role"] == "system"] == [expected]


@pytest.mark.parametrize(("reason", "completed_at"), [("stop", 0), ("length", None)])
def test_response_has_no_time_that_would_differ_between_runs(reason, completed_at):
    row = Row("in", 1, {"custom_id": "a", "url": "/v1/responses", "body": {"input": "hi"}}, None)
    request = RequestBuilder("m", str, False, None, {"sampling": {}}, {}).build(row)
    usage = {"prompt_tokens": 1, "cached_tokens": 0, "tokens": 0, "reasoning_tokens": 0}
    end = ChoiceResult(0, {"model": "m", "finish_reason": reason, "usage": usage})
    body = request.format_result("key", request.parse(), [], [end])["response"]["body"]
    assert (body["created_at"], body["completed_at"]) == (0, completed_at)


@pytest.mark.parametrize("cached_tokens", [0, 4])
def test_anthropic_usage_counts_the_whole_prompt_whatever_was_cached(cached_tokens):
    params = {"messages": [{"role": "user", "content": "hi"}]}
    request = BUILDER.build(Row("in", 1, {"custom_id": "a", "params": params}))
    usage = {"prompt_tokens": 9, "cached_tokens": cached_tokens, "tokens": 0}
    end = ChoiceResult(0, {"model": "m", "finish_reason": "stop", "usage": usage})
    body = request.format_result("key", request.parse(), [], [end])["response"]["body"]
    assert body["usage"]["input_tokens"] == 9
    assert not body["usage"].get("cache_read_input_tokens")


@pytest.mark.parametrize(("cut", "expected"), [({"cut_by": "max_tokens"}, "key_cut100"), ({}, "key_min91")])
def test_a_row_whose_reasoning_was_cut_short_belongs_to_its_token_limit(cut, expected):
    item = {"finish_reason": "stop", "usage": {"tokens": 90, "reasoning_tokens": 76}, **cut}
    assert build_record_id("key", 100, [SimpleNamespace(item=item)]) == expected


@pytest.mark.parametrize(
    "fields", [{"prompt": "hi"}, {"custom_id": "a", "body": {"messages": [{"role": "user", "content": "hi"}]}}]
)
def test_a_row_that_was_cut_for_a_loop_fails(fields):
    request = BUILDER.build(Row("in", 1, fields, fields.get("prompt")))
    item = {"finish_reason": "length", "cut_by": "loop", "usage": {"tokens": 90}}
    with pytest.raises(BadStateError, match="repetition loop"):
        request.format_result("key", request.parse(), [], [ChoiceResult(0, item)])


@pytest.mark.parametrize(
    "fields", [{"prompt": "hi"}, {"custom_id": "a", "body": {"messages": [{"role": "user", "content": "hi"}]}}]
)
@pytest.mark.parametrize(("reason", "code"), [("stop", "no_answer"), ("length", "truncated")])
def test_a_row_without_an_answer_fails(fields, reason, code):
    request = BUILDER.build(Row("in", 1, fields, fields.get("prompt")))
    item = {"finish_reason": reason, "is_empty": True, "usage": {"tokens": 90, "warning": "the model gave no answer"}}
    with pytest.raises(BadStateError) as raised:
        request.format_result("key", request.parse(), [], [ChoiceResult(0, item)])
    assert raised.value.code == code


def test_a_stored_answer_that_was_cut_for_a_loop_runs_again(tmp_path):
    path = tmp_path / "out.jsonl"
    [cut, _] = write_journal(path, None, ["cut", "whole"], finishes=True)
    path.write_text(path.read_text().replace(cut, f"{cut}_loop"))
    assert write_journal(path, None, ["cut", "whole"], finishes=True) == [cut]


def test_preset_overrides_the_config_for_its_own_rows():
    defaults = {"sampling": {"temperature": 1, "top_k": 5}, "stop": ["config"]}
    overridden = {"brief": {"system", "temperature", "stop"}, "other": set()}
    builder = RequestBuilder(None, str, False, "config", defaults, {}, overridden.__getitem__)
    preset = {"system": "preset", "sampling": {"temperature": 0}, "stop": ["preset"]}
    for model, source, temperature in (("brief", "preset", 0), ("other", "config", 1)):
        row = Row("a", 1, {"model": model, "messages": [{"role": "user", "content": "hi"}]})
        [params] = builder.build(row).to_node_request(preset).choices
        assert (params["messages"][0]["content"], params["stop"]) == (source, [source])
        assert params["sampling"] == {"temperature": temperature, "top_k": 5}


def test_no_option_for_all_files_is_the_cure_for_one(tmp_path, capsys):
    files = {"new.csv": "prompt\nZoë paid 5 €".encode(), "old.csv": "prompt\nZoë".encode("cp1252")}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    paths = [str(tmp_path / name) for name in files]
    _, bad_row = RowReader(print).read([str(tmp_path)])
    with pytest.raises(BadDataError) as caught:
        list(RowReader(print).read(paths))
    list(RowReader(print, skips_bad=True).read(paths))
    for advice in (bad_row.remedy, caught.value.hints[0], capsys.readouterr().out):
        assert "convert that file to UTF-8" in advice
        assert "--encoding" not in advice

    for content, option in (('n,prompt\n1,"a"b', "--no-quotes"), ("1,a", "--no-header")):
        (tmp_path / "old.csv").write_text(content)
        with pytest.raises(BadDataError) as caught:
            list(RowReader(print).read(paths))
        assert f"{option} in a job for that file alone" in " ".join(caught.value.hints)
