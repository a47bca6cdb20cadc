"""TAB in bash, zsh and fish themselves, on a terminal: names, files, and a node that hangs or lies."""

import pytest

from tests.support.fake_rpc_server import result
from tests.support.shells import Shell
from tests.support.system_requirements import needs

pytestmark = pytest.mark.system
KNOWN = {
    "instance": ["i-7b2e4c19\tsmollm2"],
    "model": ["smollm2\ta small one", "gemma3:270m\tx", "mlx-community/Qwen3-4B\ty"],
    "node": ["n-4f1e\t[red]desk\x1b[31m"],
}
EVIL = ["$(touch {})", "`touch {}`", "\\$(touch {})", ";touch {};", "'\"; touch {} #", "a\\ntouch {}", "\x1b[31m{}"]


@pytest.fixture(params=["bash", "zsh", "fish"])
def shell(request, program_path, tmp_path):
    """Each of the three."""
    needs(request.param)
    shell = Shell(request.param, program_path, tmp_path)
    yield shell
    shell.close()


def known(params):
    """What a node answers to the question of a TAB."""
    return {"lines": KNOWN.get(params["kind"], [])}
    yield {}


def test_a_tab_finishes_the_word(shell, node, tmp_path):
    node(complete=known)
    (tmp_path / "recorded events.bin").touch()
    for line, words in (
        ("exo pla", ["place"]),
        ("exo place smol", ["place", "smollm2"]),
        ("exo place gemma3:", ["place", "gemma3:270m"]),
        ("exo place mlx-community/Q", ["place", "mlx-community/Qwen3-4B"]),
        ("exo delete ", ["delete", "i-7b2e4c19"]),
        ("exo node show ", ["node", "show", "n-4f1e"]),
        ("exo runners --output=js", ["runners", "--output=json"]),
        ("exo replay rec", ["replay", "recorded events.bin"]),
    ):
        assert shell.completed(line) == words, line


def test_names_run_and_colour_nothing(shell, node, tmp_path):
    trap = tmp_path / "trap"
    lines = [line.format(trap) for line in EVIL]
    node(complete=result({"lines": [*lines, *(f"i-{number}\t{line}" for number, line in enumerate(lines))]}))
    shell.type("exo delete \t")
    shell.terminal.expect_exact("i-6")
    assert "\x1b[31m" + str(trap) not in shell.terminal.before
    shell.clear()
    assert shell.completed("exo delete i-3") == ["delete", "i-3"]
    assert not trap.exists()


def test_a_node_that_hangs_gives_the_prompt_back(shell, node):
    """How soon, `bench/cli.py` measures."""
    node().hello = None
    assert shell.tab_seconds("exo delete ") < 2
    assert shell.completed("exo pla") == ["place"]
