"""Everyday command lines from Ollama's documentation and help, typed with `exo`. Each works, or leads to one that does.

The node is real. Its models come from a fake hub and echo the prompt.
"""

import shlex

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.ports import free_port

MODELFILE = '''# A preset
FROM org/tiny
PARAMETER temperature 1
PARAMETER stop "User:"
SYSTEM """You are a happy cat.
Purr."""
'''
WORKING = [
    ("exo pull org/tiny", "org--tiny"),
    ("exo pull hf.co/org/tiny", "org--tiny"),
    ("exo ls", "org/tiny"),
    ("exo list", "org/tiny"),
    ("exo ls org", "org/tiny"),
    ("exo show org/tiny", "org/tiny"),
    ("exo create cat", "cat"),
    ("exo create cat -f ./Modelfile", "cat"),
    ("exo show --system cat", "You are a happy cat.\nPurr.\n"),
    ("exo show cat --parameters", "temperature         1"),
    ("exo show --modelfile cat", "FROM org/tiny\n"),
    ("exo show --modelfile cat -o json", '"from": "org/tiny"'),
    ("exo show cat --modelfile | exo create cat:v2 -f - && exo run cat:v2 hi && exo stop cat:v2", "deleted i-"),
    ("exo rm cat:v2", "kept the files"),
    ("exo cp cat my-model", "my-model"),
    ("exo run org/tiny ''", "i-"),
    ("exo run org/tiny 'Why is the sky blue?'", "Why is the sky blue?"),
    ("exo run my-model Tell me a joke", "Tell me a joke"),
    ("echo 'Hello world' | exo run org/tiny", "Hello world"),
    ('exo run org/tiny "Summarize this file: $(cat Modelfile)"', "Purr."),
    ('exo run org/tiny "What\'s in this image? $PWD/smile.png"', "only the name of"),
    ("exo run org/tiny --verbose hi", "tokens/s"),
    ("exo run org/tiny --format json '{}'", "{}"),
    ("exo run org/tiny --think 'Where should I go?'", "Where should I go?"),
    ("exo run org/tiny --think=false hi", "hi"),
    ("exo run org/tiny --think=low hi", "hi"),
    ("exo run org/tiny --hidethinking --nowordwrap hi", "hi"),
    ("exo run --keepalive 10m org/tiny hi && exo ps", "10 minutes from now"),
    ("exo run org/tiny --keepalive -1 hi && exo ps", "forever"),
    ("exo stop org/tiny && exo ps -o name | wc -l", "0"),
    ("exo stop org/tiny", "is not loaded"),
    ("exo rm cat my-model", "kept the files"),
    ("exo run org/tiny hi && exo rm org/tiny && ! exo show org/tiny", "unloading"),
    ("exo help run", "Chat with a model"),
    ("exo run --help", "exo chat --help"),
    ("exo --version", "exo 0."),
]


@pytest.fixture(scope="module")
def home(new_home, script):
    with serve_hub(FakeHub()) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start(engine=script("sleep 0.01", "echo", "sleep 0.01", "token ."))
        yield home


def get_first_hint(home, line):
    return home.shell(line).failed(2).err.split("hint: ")[1].splitlines()[0]


@pytest.mark.long
def test_command_lines_work(home, tmp_path):
    (tmp_path / "Modelfile").write_text(MODELFILE)
    (tmp_path / "smile.png").write_bytes(b"\x89PNG\r\n\x1a\n")
    for line, expected in WORKING:
        result = home.shell(f"cd {tmp_path} && {line}").ok()
        assert expected in result.out + result.err, line
    assert home.runners() == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("exo -v", "exo 0."),
        ("exo show org/tiny --template", "config.json"),
        ("exo show org/tiny --license", "config.json"),
        ("exo push org/tiny", "org--tiny"),
    ],
)
def test_other_command_lines_lead_to_one_that_works(home, line, expected):
    home.exo("pull", "org/tiny").ok()
    assert expected in home.shell(get_first_hint(home, line)).ok().out


@pytest.mark.long
def test_serve_with_a_port_leads_to_a_server(home):
    port = free_port()
    hint = get_first_hint(home, f"exo serve --port {port}")
    server = home.spawn(*shlex.split(hint)[1:])
    wait_until(lambda: f"127.0.0.1:{port}" in server.out + server.err, "the server")
