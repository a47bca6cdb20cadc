"""Tab completion: static candidates, names fetched from the node, and the shell scripts."""

import subprocess
import threading
from pathlib import Path

import pytest

from exo_cli.command_table import build_root_command, iter_subcommands
from exo_cli.completion import candidates as complete
from exo_cli.completion.candidates import find_candidates, split_partial_line
from exo_cli.engine.system.home.paths import find_paths
from tests.support.fake_rpc_server import FakeNode, reply_with
from tests.support.system_requirements import require_programs

COMPLETIONS = Path(__file__).parents[2] / "completions"
UNSAFE_CANDIDATES = [
    "$(touch {})\tx",
    "`touch {}`\tx",
    "\\$(touch {})\tx",
    "a;touch {}\tx",
    "'\tx",
    '"\tx',
    "a b\tx",
    "-rf\tx",
    "é\tx",
]


@pytest.fixture(autouse=True)
def _extend_timeout(monkeypatch):
    """On a loaded machine, the fake node can exceed the interactive completion timeout."""
    monkeypatch.setattr(complete, "TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr(complete, "CACHE_MISS_TIMEOUT_SECONDS", 60.0)


def _get_candidates(*argv: str) -> list[str] | None:
    candidates, prefix = find_candidates(list(argv[:-1]), argv[-1], list)
    return None if candidates is None else [prefix + value for value, _ in candidates]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["pl"], ["place", "plugin"]),
        (["node", "s"], ["start", "stop", "show", "service"]),
        (["place", "--mi"], ["--min-nodes"]),
        (["place", "--strategy", ""], ["pipeline", "tensor", "auto"]),
        (["place", "--engine", "l"], ["llamacpp"]),
        (["place", "--draft", "loo"], ["lookup"]),
        (["place", "../dir/Q8"], None),
        (["models", "convert", "--bits", ""], ["4", "8"]),
        (["place", "--strategy=t"], ["--strategy=tensor"]),
        (["runners", "-o", "js"], ["json", "jsonl"]),
        (["-o", "json", "nod"], ["node"]),
        (["runners", "--color", "never", "lo"], ["logs"]),
        (["completion", ""], ["bash", "zsh", "fish", "install"]),
        (["nonsense", ""], []),
        (["help", "node", "s"], ["start", "stop", "show", "service"]),
        (["config", "set", "place.strategy", "t"], ["tensor"]),
        (["config", "set", "chat.raw", ""], ["true", "false"]),
        (["run", "smollm2", "--sta"], ["--start", "--stats"]),
        (["ru"], ["runners", "run"]),
        (["pu"], ["pull"]),
        (["run", "smollm2", "--keep"], ["--keep-alive", "--keepalive"]),
        (["-o", "json", "show", "mine", "--modelf"], ["--modelfile"]),
        (["create", "mine", "-f", ""], None),
        (["ps", ""], []),
        (["chat", "--", "-"], []),
        (["place", "--timeout", ""], []),
        (["wait", "i", "--for", "r"], ["ready", "running"]),
        (["events", "--type", "InstanceC"], ["InstanceCreated"]),
        (["config", "set", "place.ti"], ["place.timeout"]),
        (["node", "start", "--cpu-dtype", ""], ["stored", "float32"]),
        (["runners", "--fields", "ra"], ["rank"]),
        (["runners", "--fields=status,ra"], ["--fields=status,rank"]),
    ],
)
def test_static_candidates_come_from_command_table(argv, expected):
    assert _get_candidates(*argv) == expected


@pytest.mark.parametrize("argv", [["replay", ""], ["replay", "x"], ["replay", "--check", "x"]])
def test_file_completion_is_delegated_to_shell(argv):
    assert _get_candidates(*argv) is None


@pytest.mark.parametrize("command", [["chat", "-m"], ["place"], ["delete"], ["runners", "logs"]])
def test_name_completes_as_a_file_only_inside_a_directory(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dir").mkdir()
    assert _get_candidates(*command, "dir/Q8") is None
    assert _get_candidates(*command, "di") == []
    assert _get_candidates(*command, "owner/Q8") == []


def test_short_options_are_offered_only_after_single_dash():
    assert "-o" in (_get_candidates("runners", "-") or ())
    assert "-o" not in (_get_candidates("runners", "--") or ())


@pytest.mark.parametrize(
    ("line", "argv", "current"),
    [
        ("exo pl", ["exo"], "pl"),
        ("exo place ", ["exo", "place"], ""),
        ("exo 'a b' c", ["exo", "a b"], "c"),
        (r"exo a\ b", ["exo"], "a b"),
        ('exo "a\\"b', ["exo"], 'a"b'),
        ("exo '' x", ["exo", ""], "x"),
        ("", [], ""),
    ],
)
def test_partial_line_is_split_with_shell_quoting(line, argv, current):
    assert split_partial_line(line) == (argv, current)


def test_command_table_covers_every_command_and_option():
    def check(entry, command, context):
        visible = [param for param in command.get_params(context) if not getattr(param, "hidden", False)]
        names = {name for param in visible for name in (*param.opts, *param.secondary_opts) if name.startswith("-")}
        assert entry["options"].keys() == names
        subcommands = list(iter_subcommands(command, context))
        assert list(entry["commands"]) == [name for name, _, _ in subcommands]
        for name, child, child_context in subcommands:
            check(entry["commands"][name], child, child_context)

    from exo_cli.completion.table import load_command_table

    check(load_command_table(), *build_root_command())


# -- names from the node ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("argv", "kind"),
    [
        (["delete", ""], "instance"),
        (["delete", "i-a", ""], "instance"),
        (["node", "show", ""], "node"),
        (["runners", "logs", ""], "runner"),
        (["place", ""], "model"),
        (["chat", "-m", ""], "completion-model"),
        (["run", ""], "completion-model"),
        (["embed", "-m", ""], "embedding-model"),
        (["models", "rm", ""], "stored"),
        (["rm", ""], "stored"),
        (["stop", ""], "instance"),
        (["node", "uncordon", ""], "cordoned"),
        (["tasks", "cancel", ""], "task"),
    ],
)
def test_resource_names_are_fetched_from_node(node, argv, kind):
    fake = node(complete=reply_with({"lines": ["one\tfirst", "two\tsecond"]}))
    assert _get_candidates(*argv) == ["one", "two"]
    assert fake.requests[0]["params"] == {"kind": kind}


def test_node_lists_complete_after_a_comma(node):
    node(complete=reply_with({"lines": ["desk", "laptop"]}))
    assert _get_candidates("place", "--nodes", "desk,l") == ["desk,laptop"]
    assert _get_candidates("place", "--layers", "desk=2,l") == ["desk=2,laptop="]


def test_cached_names_are_used_when_node_is_down(node):
    fake = node(complete=reply_with({"lines": ["i-a\tsmollm2"]}))
    assert _get_candidates("delete", "") == ["i-a"]
    fake.close()
    assert _get_candidates("delete", "") == ["i-a"]


def test_completion_times_out_on_hung_node(node, monkeypatch):
    monkeypatch.setattr(complete, "CACHE_MISS_TIMEOUT_SECONDS", 0.01)
    node().hello = None
    assert _get_candidates("delete", "") == []
    assert _get_candidates("place", "gemma3:") == []


def test_slow_node_is_awaited_only_if_no_cached_name_matches(node, monkeypatch):
    fake = node(complete=reply_with({"lines": ["gemma3:270m"]}))
    assert _get_candidates("place", "gemma3:") == ["gemma3:270m"]
    monkeypatch.setattr(complete, "TIMEOUT_SECONDS", 0.01)
    may_answer = threading.Event()

    def answer_late(_params):
        may_answer.wait()
        return {"lines": ["gemma3:1b", "phi4:14b"]}
        yield {}

    fake.methods["complete"] = answer_late
    assert _get_candidates("place", "gemma3:") == ["gemma3:270m"]
    threading.Timer(0.05, may_answer.set).start()
    assert _get_candidates("place", "phi4:") == ["phi4:14b"]


@pytest.mark.parametrize("lines", [["x" * 300] * 500, "no list", None, [1, None, {}]])
def test_completion_tolerates_malformed_node_response(node, lines):
    node(complete=reply_with({"lines": lines}))
    assert len(_get_candidates("delete", "") or []) <= complete.MAX_CANDIDATES


def test_completion_without_node_is_empty_and_creates_no_home(home):
    assert _get_candidates("delete", "") == []
    assert not home.exists()


def test_model_aliases_complete_without_node(home):
    assert "qwen3-4b" in _get_candidates("models", "pull", "qwen")


def test_catalog_offers_only_models_for_the_command(home):
    chat, embedding = (set(_get_candidates(command, "-m", "")) for command in ("chat", "embed"))
    assert ("qwen3-4b" in chat, bool(embedding), chat & embedding) == (True, True, set())


def test_only_local_models_are_offered_for_removal(home):
    assert _get_candidates("models", "rm", "") == []
    (find_paths().models / "org--tiny").mkdir(parents=True)
    (find_paths().models / "org--tiny/config.json").write_text("{}")
    assert _get_candidates("models", "rm", "") == ["org/tiny"]


def test_values_already_given_are_not_offered_again(node):
    node(complete=reply_with({"lines": ["i-a", "i-b"]}))
    assert _get_candidates("delete", "i-a", "") == ["i-b"]


def test_hostile_names_are_not_offered(node):
    node(complete=reply_with({"lines": [*UNSAFE_CANDIDATES, "n-good\te\x1b[31mvil\u202e"]}))
    assert _get_candidates("node", "show", "") == ["n-good"]


def test_invalid_completion_arguments_exit_1_silently(capsys):
    assert complete.run_completion([]) == 1
    assert complete.run_completion(["bash"]) == 1
    assert capsys.readouterr() == ("", "")


# -- in the shells ----------------------------------------------------------------------------------------------------


def _complete_in_bash(line: str, program_path: Path, breaks: str = " \t\n\"'><=;|&(:") -> list[str]:
    """Return the COMPREPLY entries that the bash completion script produces for `line`."""
    script = (
        f'source "{COMPLETIONS}/exo.bash"\n'
        'COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDBREAKS=$2\n_exo "$3"\n'
        'for each in "${COMPREPLY[@]}"; do printf "%s|\\n" "$each"; done'
    )
    process = subprocess.run(
        ["bash", "--norc", "-c", script, "bash", line, breaks, str(program_path)],
        capture_output=True,
        text=True,
        check=True,
    )
    return process.stdout.splitlines()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("exo pl", ["place |", "plugin |"]),
        ("exo runners --output=js", ["json |", "jsonl |"]),
        ("exo runners -o ", ["table |", "plain |", "wide |", "json |", "jsonl |", "name |", "value=|"]),
    ],
)
def test_bash_completes_commands_and_option_values(line, expected, program_path):
    assert _complete_in_bash(line, program_path) == expected


@pytest.mark.long
def test_bash_completes_names_with_colons_and_slashes(node, program_path):
    node(complete=reply_with({"lines": ["gemma3:270m\tx", "mlx-community/Qwen3\ty"]}))
    _get_candidates("place", "")  # Fills the cache, so that bash gets the same names whether or not the node is late.
    assert _complete_in_bash("exo place gemma3:", program_path) == ["270m |"]
    assert _complete_in_bash("exo place mlx-community/Q", program_path) == ["mlx-community/Qwen3 |"]


def test_bash_without_compopt_completes_files(program_path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "logs").mkdir()
    (tmp_path / "log of today").touch()
    script = (
        f'source "{COMPLETIONS}/exo.bash"; enable -n compopt; COMP_LINE="exo replay lo" COMP_POINT=13 COMP_CWORD=2\n'
        'COMP_WORDS=(exo replay lo); _exo "$1"; printf "%s|" "${COMPREPLY[@]}"'
    )
    process = subprocess.run(
        ["bash", "--norc", "-c", script, "bash", program_path], capture_output=True, text=True, check=True
    )
    assert sorted(process.stdout.split("|")) == ["", "log\\ of\\ today ", "logs/"]


@pytest.mark.long
def test_bash_does_not_execute_candidates(node, program_path, tmp_path):
    canary = tmp_path / "ran"
    node(complete=reply_with({"lines": [line.format(canary) for line in UNSAFE_CANDIDATES]}))
    _get_candidates("delete", "")  # Fills the cache, so that the names arrive even if the node is late.
    assert _complete_in_bash("exo delete ", program_path) == []
    assert not canary.exists()


@pytest.mark.parametrize("name", ["exo", "exo-cli"])
def test_bash_registers_both_executable_names(name):
    script = f'source "{COMPLETIONS}/exo.bash"; complete -p {name}'
    assert (
        "-F _exo" in subprocess.run(["bash", "--norc", "-c", script], capture_output=True, text=True, check=True).stdout
    )


@pytest.mark.parametrize(("shell", "file"), [("bash", "exo.bash"), ("zsh", "_exo"), ("fish", "exo.fish")])
def test_completion_command_prints_script(exo, shell, file):
    assert exo("completion", shell).out == (COMPLETIONS / file).read_text()


@pytest.mark.system
@pytest.mark.parametrize(
    ("check", "file"),
    [(["zsh", "-n"], "_exo"), (["fish", "-n"], "exo.fish"), (["shellcheck", "-s", "bash"], "exo.bash")],
)
def test_completion_scripts_pass_syntax_check(check, file):
    require_programs(check[0])
    process = subprocess.run([*check, COMPLETIONS / file], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


def test_fake_node_listens_on_default_control_socket(node, home):
    assert isinstance(node(), FakeNode)
    assert (home / "run" / "control.sock").is_socket()
