"""Tab completion in interactive bash, zsh and fish."""

import pytest

from tests.support.fake_rpc_server import reply_with
from tests.support.shells import Shell
from tests.support.system_requirements import require_programs

pytestmark = pytest.mark.system
CANDIDATES = {
    "instance": ["i-7b2e4c19\tsmollm2"],
    "model": ["smollm2\ta small one", "gemma3:270m\tx", "mlx-community/Qwen3-4B\ty"],
    "node": ["n-4f1e\t[red]desk\x1b[31m"],
}
UNSAFE_NAMES = [
    "$(touch {})",
    "`touch {}`",
    "\\$(touch {})",
    ";touch {};",
    "'\"; touch {} #",
    "a\\ntouch {}",
    "\x1b[31m{}",
]


@pytest.fixture(params=["bash", "zsh", "fish"])
def shell(request, program_path, tmp_path):
    require_programs(request.param)
    shell = Shell(request.param, program_path, tmp_path)
    yield shell
    shell.close()


def handle_complete(params):
    """Serve the `complete` RPC from `CANDIDATES`."""
    return {"lines": CANDIDATES.get(params["kind"], [])}
    yield {}


def test_tab_completes_commands_names_and_files(shell, node, tmp_path):
    node(complete=handle_complete)
    (tmp_path / "recorded events.bin").touch()
    (tmp_path / "Q8.gguf").touch()
    for line, argv in (
        (f"exo place ../{tmp_path.name}/Q8", ["place", f"../{tmp_path.name}/Q8.gguf"]),
        ("exo place --engine ll", ["place", "--engine", "llamacpp"]),
        ("exo pla", ["place"]),
        ("exo cre", ["create"]),
        ("exo show mine --modelf", ["show", "mine", "--modelfile"]),
        ("exo place smol", ["place", "smollm2"]),
        ("exo place gemma3:", ["place", "gemma3:270m"]),
        ("exo place mlx-community/Q", ["place", "mlx-community/Qwen3-4B"]),
        ("exo delete ", ["delete", "i-7b2e4c19"]),
        ("exo node show ", ["node", "show", "n-4f1e"]),
        ("exo runners --output=js", ["runners", "--output=json"]),
        ("exo replay rec", ["replay", "recorded events.bin"]),
    ):
        assert shell.complete_line(line) == argv, line
    assert shell.complete_line("exo chat --image ~/rec") == ["chat", "--image", f"{tmp_path}/recorded events.bin"]


def test_candidates_cannot_inject_commands_or_escape_sequences(shell, node, tmp_path):
    canary = tmp_path / "trap"
    lines = [line.format(canary) for line in UNSAFE_NAMES]
    node(complete=reply_with({"lines": [*lines, *(f"i-{number}\t{line}" for number, line in enumerate(lines))]}))
    shell.type("exo delete \t")
    shell.terminal.expect_exact("i-6")
    assert "\x1b[31m" + str(canary) not in shell.terminal.before
    shell.clear()
    assert shell.complete_line("exo delete i-3") == ["delete", "i-3"]
    assert not canary.exists()


def test_shell_stays_responsive_when_node_hangs(shell, node):
    """`bench/cli.py` measures the exact latency."""
    fake = node(complete=handle_complete)
    assert shell.complete_line("exo place gemma3:") == ["place", "gemma3:270m"]
    fake.hello = None
    assert shell.complete_line("exo place gemma3:") == ["place", "gemma3:270m"]
    assert shell.complete_line("exo delete ") == ["delete"]
    assert shell.complete_line("exo pla") == ["place"]
