"""The inputs of a test: the files, programs and environment variables on which its result depends.

A stage names the areas of the source that it runs. The test code that it uses is found by following imports. A file
that neither rule reaches is an input of every stage.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import sysconfig
from functools import cache, cached_property
from pathlib import Path, PurePosixPath

from tools import prerequisites
from tools.cpu import describe_cpu

_ENGINE = "exo_cli/engine/"
AREAS = {
    "docs": ["docs/", ".ci/", ".github/", ".gitattributes", ".gitignore", "LICENSE", "zensical.toml"],
    "project": [
        *("completions/", "examples/", "man/", "tests/oracle/generate"),
        *(
            "tools/complexity.py",
            "tools/lock.sh",
            "tools/mypy_",
            "tools/pin_",
            "tools/screenshot.py",
            "tools/wheels.sh",
        ),
        *("exo_cli/manual.py", "exo_cli/reference_pages.py", "exo_cli/support_table.py"),
    ],
    "commands": [
        *("exo_cli/app.py", "exo_cli/cmdutil/", "exo_cli/commands/", "exo_cli/completion/", "exo_cli/config/"),
        *("exo_cli/plugins/", "exo_cli/schemas/", "exo_cli/ui/"),
    ],
    "cluster": [
        *(
            _ENGINE + name
            for name in ("core/consensus/", "core/invariants/", "core/scheduler/", "log/", "net/", "node/")
        ),
        *(_ENGINE + name for name in ("core/desired_state.py", "core/quorum.py", "core/reducer.py")),
        "tests/engine/core/consensus/scenarios/",
    ],
    "replay": [
        *(_ENGINE + "core/replay/", _ENGINE + "replay/"),
        *("exo_cli/commands/replay/", "exo_cli/pages/", "exo_cli/ui/replay"),
    ],
    "requests": [_ENGINE + name for name in ("client/", "dataplane/", "rpc/")],
    "runner": [_ENGINE + name for name in ("inference/", "net/ring_link.py", "runner/")],
    "mlx": [_ENGINE + "inference/mlx"],
    "llamacpp": [_ENGINE + "inference/llamacpp/"],
    "adopted": [_ENGINE + "inference/adopted/", "exo_cli/commands/adopt.py"],
    "serve": ["exo_serve/", "exo_cli/api.py"],
    "batch": ["exo_serve/batch/"],
    "launch": ["exo_serve/launch/"],
}
"""The path prefixes of each area. A file belongs to the area with the longest match, and Markdown belongs to `docs`."""

_PRODUCT = ("exo_cli/", "exo_serve/")
_MODULE_NAME = re.compile(r"\b(?:bench|exo_cli|exo_serve|tests|tools)(?:\.\w+)+")
_FROM_IMPORT = re.compile(r"^ *from ([\w.]+) import (\([^)]*\)|.*)", re.MULTILINE)
_SIBLING = re.compile(r'with_name\("([\w.]+)"\)')
_DOCUMENT = re.compile(r'"([\w./-]+\.md)"')
_ALL_DOCUMENTS = re.compile(r'\*\.md"|"\.ci\b|"\.github\b')
_ALL_MODULES = re.compile(rb'glob\("[\w/*]*\*\.py"')
_VARIABLE = re.compile(r'os\.environ\.get\("(?!PATH"|PYTEST_)(\w+)"')


@cache
def find_area(path):
    if path.endswith(".md"):
        return "docs"
    matches = [
        (len(prefix), area) for area, prefixes in AREAS.items() for prefix in prefixes if path.startswith(prefix)
    ]
    return max(matches)[1] if matches else None


def list_git_files(*arguments):
    output = subprocess.run(["git", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout
    return set(output.split("\0")) - {""}


def list_untracked_modules():
    return list_git_files("ls-files", "-z", "--others", "--exclude-standard", "*.py")


def list_changed_files(base):
    """Return the files that differ from a commit in the working tree, including deleted ones."""
    return list_git_files("diff", "-z", "--name-only", "--no-renames", base, "--") | list_untracked_modules()


@cache
def describe_machine():
    """Return the CPU, the versions of Python and its packages, and the user, without whose rights a test may skip."""
    packages = [folder.name for folder in Path(sysconfig.get_path("purelib")).glob("*.dist-info")]
    return [describe_cpu(), sys.platform, sys.version, sorted(packages), os.geteuid()]


def hash_values(*values):
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:16]


class SourceTree:
    """The working tree as it is now. A stage divides into parts, its test modules or commands, each with its inputs."""

    def __init__(self, stages):
        self._stages = stages
        names = list_git_files("ls-files", "-z") | list_untracked_modules()
        self._contents = {name: Path(name).read_bytes() for name in sorted(names) if Path(name).is_file()}
        self._digests = {name: hashlib.sha256(content).hexdigest() for name, content in self._contents.items()}
        self.files = self._contents.keys()
        self._scan = cache(self._scan)

    def compute_keys(self, stage):
        """Return a hash of the inputs of each part."""
        shared = [file for file in self.files if self._is_shared_input(file, stage)]
        programs = prerequisites.describe_programs(stage.needs)
        stage_key = hash_values(stage.describe(), describe_machine(), programs, self._list_digests(shared))
        keys = {}
        for part, roots in stage.list_parts(self.files).items():
            files, variables = self._find_own_inputs(roots)
            values = {name: os.environ.get(name) for name in sorted(variables)}
            keys[part] = hash_values(stage_key, part, self._list_digests(files), values)
        return keys

    def find_affected_parts(self, stage, changed_files):
        """Return the parts that have one of these files as an input."""
        parts = stage.list_parts(self.files)
        if any(self._is_shared_input(file, stage) for file in changed_files):
            return set(parts)
        return {part for part, roots in parts.items() if self._find_own_inputs(roots)[0] & changed_files}

    def _list_digests(self, files):
        return [(file, self._digests[file]) for file in sorted(files)]

    def _is_shared_input(self, file, stage):
        if file == "tools/prerequisites.py" and stage.needs:  # It pins the reference programs.
            return True
        if area := find_area(file):
            return area in stage.areas
        if file.startswith(_PRODUCT) or not file.endswith(".py"):
            return True
        # Deleted test code matters only to the modules that imported it, which have changed too.
        return file in self.files and file not in self._used_test_code

    @cached_property
    def _used_test_code(self):
        parts = [roots for stage in self._stages.values() for roots in stage.list_parts(self.files).values()]
        return self._follow_imports(set().union(*parts))[0]

    def _find_own_inputs(self, roots):
        """Like `_follow_imports`, but a test that searches the tree for modules depends on all test code."""
        files, variables = self._follow_imports(roots)
        if any(_ALL_MODULES.search(self._contents[root]) for root in roots):
            files |= {file for file in self.files if file.endswith(".py") and not file.startswith(_PRODUCT)}
        return files, variables

    def _follow_imports(self, roots):
        """Return the files that some test code imports or reads, with itself, and the variables that it reads."""
        files, variables, pending = set(), set(), set(roots)
        while pending:
            files.add(file := pending.pop())
            if file.endswith(".py") and not file.startswith(_PRODUCT):
                used_files, used_variables = self._scan(file)
                pending |= used_files - files
                variables |= used_variables
        return files, variables

    def _scan(self, file):
        """A module counts wherever it is named, as in `python -m`, and so does a document."""
        text, path = self._contents[file].decode(), PurePosixPath(file)
        modules = set(_MODULE_NAME.findall(text))
        for package, names in _FROM_IMPORT.findall(text):
            modules |= {f"{package}.{name}" for name in re.findall(r"\w+", names)}
        used = {str(path.with_name(name)) for name in _SIBLING.findall(text)}
        used |= {str(folder / "conftest.py") for folder in path.parents}
        for module in modules:
            stem = PurePosixPath(module.replace(".", "/"))
            used.add(f"{stem}/__main__.py")
            used |= {f"{each}{suffix}" for each in (stem, *stem.parents) for suffix in (".py", "/__init__.py")}
        for document in _DOCUMENT.findall(text):
            is_whole_path = document in self.files
            used |= {document} if is_whole_path else {name for name in self.files if name.endswith(f"/{document}")}
        if _ALL_DOCUMENTS.search(text) or "exo_cli.manual" in modules:
            used |= {name for name in self.files if find_area(name) == "docs"}
        return used & self.files, set(_VARIABLE.findall(text))
