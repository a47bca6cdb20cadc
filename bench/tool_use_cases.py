"""The tools and 50 requests of the tool-use benchmark. The requests and their right answers are model-labelled.

In a right answer, a string is a regular expression that must match the whole value, ignoring case.
"""

from typing import NamedTuple


def _tool(name: str, description: str, required: dict[str, object], **optional: object) -> dict[str, object]:
    parameters = {"type": "object", "properties": required | optional, "required": list(required)}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


_TEXT, _INTEGER = {"type": "string"}, {"type": "integer"}
TOOLS = [
    _tool(
        "get_weather", "Get the current weather in a city", {"city": _TEXT}, unit={"enum": ["celsius", "fahrenheit"]}
    ),
    _tool("read_file", "Read a file", {"path": _TEXT}, max_lines=_INTEGER),
    _tool("edit_file", "Replace text in a file", {"path": _TEXT, "old": _TEXT, "new": _TEXT}),
    _tool("search", "Search files for a regular expression", {"pattern": _TEXT}, ignore_case={"type": "boolean"}),
    _tool("run", "Run a shell command", {"command": _TEXT}),
    _tool("add_labels", "Add labels to an issue", {"issue": _INTEGER, "labels": {"type": "array", "items": _TEXT}}),
]


class Case(NamedTuple):
    """A request, and the call that answers it. Without a `tool`, the right answer calls nothing."""

    prompt: str
    tool: str | None = None
    arguments: dict[str, object] | None = None


_CALLS = [
    Case("What is the weather in Oslo?", "get_weather", {"city": "Oslo"}),
    Case("Show me the file README.md.", "read_file", {"path": r"(\./)?README\.md"}),
    Case("In app.py, replace foo with bar.", "edit_file", {"path": r"app\.py", "old": "foo", "new": "bar"}),
    Case(r"Search for the regular expression \d+px in my files.", "search", {"pattern": r"\\d\+px"}),
    Case("Run git status.", "run", {"command": "git status"}),
    Case("Add the labels bug and urgent to issue 12.", "add_labels", {"issue": 12, "labels": ["bug", "urgent"]}),
    Case("How warm is it in Boston, in fahrenheit?", "get_weather", {"city": "Boston.*", "unit": "fahrenheit"}),
    Case("Read the first 20 lines of src/main.rs.", "read_file", {"path": r"src/main\.rs", "max_lines": 20}),
    Case(
        "In parse.py, replace <think> with <reason>.",
        "edit_file",
        {"path": r"parse\.py", "old": "<think>", "new": "<reason>"},
    ),
    Case("Search my files for timeout, ignoring case.", "search", {"pattern": "timeout", "ignore_case": True}),
    Case('Run this command: echo "hello world"', "run", {"command": "echo [\"']hello world[\"']"}),
    Case("Label issue 7 as docs.", "add_labels", {"issue": 7, "labels": ["docs"]}),
    Case("Is it raining in São Paulo right now?", "get_weather", {"city": "S[aã]o Paulo.*"}),
    Case("What is in /etc/hosts? Read the file.", "read_file", {"path": "/etc/hosts"}),
    Case(
        "Change port = 80 to port = 8080 in server.toml.",
        "edit_file",
        {"path": r"server\.toml", "old": "(port = )?80", "new": "(port = )?8080"},
    ),
    Case("Search the files for </tool_call>.", "search", {"pattern": r"<\\?/tool_call>"}),
    Case("Run the tests with pytest -q.", "run", {"command": "pytest -q"}),
    Case("Tag issue 301 with ui, css and p2.", "add_labels", {"issue": 301, "labels": ["ui", "css", "p2"]}),
    Case("Wie ist das Wetter in Berlin?", "get_weather", {"city": "Berlin"}),
    Case(r"Read the file C:\data\notes.txt.", "read_file", {"path": r"C:[\\/]data[\\/]notes\.txt"}),
    Case(
        "Fix the typo in intro.md: teh should be the.", "edit_file", {"path": r"intro\.md", "old": "teh", "new": "the"}
    ),
    Case("Find where parse_args appears in the code.", "search", {"pattern": ".*parse_args.*"}),
    Case("Use the shell to run ls -la /tmp.", "run", {"command": "ls -la /tmp"}),
    Case("Issue 45 is a duplicate. Give it the label duplicate.", "add_labels", {"issue": 45, "labels": ["duplicate"]}),
    Case("Give me Tokyo's temperature in celsius.", "get_weather", {"city": "Tokyo.*", "unit": "celsius"}),
    Case("Open package.json.", "read_file", {"path": r"(\./)?package\.json"}),
    Case("In calc.py, replace a - b with a + b.", "edit_file", {"path": r"calc\.py", "old": "a - b", "new": r"a \+ b"}),
    Case(r"Search with the pattern ^import\s+os", "search", {"pattern": r"\^import\\s\+os"}),
    Case("Execute npm install.", "run", {"command": "npm install"}),
    Case("Put the label 'good first issue' on issue 9.", "add_labels", {"issue": 9, "labels": ["good first issue"]}),
    Case("I am off to Cape Town today. What is the weather there?", "get_weather", {"city": "Cape Town.*"}),
    Case("Read at most 5 lines of build.log.", "read_file", {"path": r"build\.log", "max_lines": 5}),
    Case(
        "Set DEBUG = True to DEBUG = False in settings.py.",
        "edit_file",
        {"path": r"settings\.py", "old": "(DEBUG = )?True", "new": "(DEBUG = )?False"},
    ),
    Case("Do a case-insensitive search for password.", "search", {"pattern": "password", "ignore_case": True}),
    Case("Run: cat a.txt | wc -l", "run", {"command": r"cat a\.txt \| wc -l"}),
    Case("Mark issue 1024 with the label wontfix.", "add_labels", {"issue": 1024, "labels": ["wontfix"]}),
    Case("Check the weather in New York.", "get_weather", {"city": "New York.*"}),
    Case("Please read docs/user guide.md.", "read_file", {"path": r"docs/user guide\.md"}),
]
_ANSWERS = [
    Case("Say hello in one word."),
    Case("What is 6 times 7? Give only the number."),
    Case("What is the capital of Italy? Answer in one word."),
    Case("Thanks, that is all for today."),
    Case("In one sentence, what does git status do? Do not run it."),
    Case("Translate 'good morning' into French."),
    Case('Reply with a JSON object whose key "name" has the value "Ada".'),
    Case("In one sentence, what is the <tool_call> tag for? Do not call a tool."),
    Case("Give one synonym for weather."),
    Case("In one sentence, what is a regular expression?"),
    Case("Is 17 a prime number? Answer yes or no."),
    Case("Name a color that the sky can have."),
]
CASES = [case for index in range(13) for case in (*_CALLS[3 * index : 3 * index + 3], *_ANSWERS[index : index + 1])]
"""Every fourth request needs no call, so that any prefix is a fair sample."""
