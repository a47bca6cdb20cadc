"""`python -m tools.manual write` updates the generated files, and `check` reports stale ones.

Man pages in sections 5 and 7 are handwritten, except the one converted from the scripting guide. The exit code page is
checked against `ExitCode`.
"""

import re
import sys

from exo_cli import __version__
from exo_cli.command_table import build_completion_node, build_root_command
from exo_cli.commands import ALIASES
from exo_cli.config.settings import iter_config_options as config_options
from exo_cli.engine.core.errors import ExitCode
from tools.manual import REGENERATE_COMMAND, REPO_ROOT
from tools.manual.man_pages import TOPIC_PAGES, page_date, render_alias_page, render_command_pages
from tools.manual.reference_pages import render_reference_pages
from tools.manual.roff import markdown_to_man
from tools.manual.schemas import render_schema_files
from tools.manual.support_table import render_architecture_table

EXIT_CODES_PAGE = "man/man7/exo-exit-codes.7"
SCRIPTING_GUIDE = REPO_ROOT / "docs/guides/scripting.md"


def render_generated_files() -> dict[str, str]:
    """Render every generated file, keyed by its path in the repository."""
    schemas = {f"exo_cli/schemas/{name}": text for name, text in render_schema_files().items()}
    scripting_header = f'.TH EXO\\-SCRIPTING 7 {page_date()} "exo {__version__}" "exo Manual"'
    scripting_page = markdown_to_man(SCRIPTING_GUIDE.read_text(encoding="utf-8"), "exo-scripting", scripting_header)
    command_tree = build_completion_node(*build_root_command())
    setting_keys = [key for key, _ in config_options(command_tree)]
    command_pages = render_command_pages()
    topic_pages = {f"man/{page.parent.name}/{page.name}": page.read_text(encoding="utf-8") for page in TOPIC_PAGES}
    alias_pages = {f"man/man1/exo-{name}.1": render_alias_page(name) for name in ALIASES}
    return {
        **schemas,
        **alias_pages,
        **command_pages,
        **render_reference_pages(command_pages | topic_pages, setting_keys),
        "man/man7/exo-scripting.7": scripting_page,
        "docs/reference/architectures.md": render_architecture_table(),
    }


def validate_exit_code_page() -> list[str]:
    """Return one error per mismatch between the exit code man page and `ExitCode`."""
    text = (REPO_ROOT / EXIT_CODES_PAGE).read_text()
    documented = {int(value): name for value, name in re.findall(r"^\.B (\d+) ([a-z_]+)$", text, re.MULTILINE)}
    expected = {code.value: code.name.lower() for code in ExitCode}
    return [
        f"{EXIT_CODES_PAGE}: {value} is {documented.get(value, 'missing')}, expected {expected.get(value, 'missing')}"
        for value in sorted(documented.keys() | expected.keys())
        if documented.get(value) != expected.get(value)
    ]


def _find_outdated_files(expected: dict[str, str]) -> tuple[list[str], list[str]]:
    """Return the paths that are missing or differ from their `expected` text, and those no longer generated."""
    generated_globs = ("man/man1/*.1", "exo_cli/schemas/*.json", "docs/reference/commands/*.md")
    present = {str(path.relative_to(REPO_ROOT)) for pattern in generated_globs for path in REPO_ROOT.glob(pattern)}
    stale = []
    for path, text in expected.items():
        file = REPO_ROOT / path
        if not file.is_file() or file.read_text(encoding="utf-8") != text:
            stale.append(path)
    return stale, sorted(present - expected.keys())


def main(argv: list[str]) -> int:
    """Update the generated files (`write`) or report the outdated ones (`check`), and return the exit code."""
    if argv not in (["write"], ["check"]):
        sys.stderr.write("usage: python -m tools.manual write|check\n")
        return 2
    expected = render_generated_files()
    stale, obsolete = _find_outdated_files(expected)
    exit_code_errors = validate_exit_code_page()
    sys.stderr.writelines(f"{error}\n" for error in exit_code_errors)
    if argv == ["check"]:
        sys.stderr.writelines(f"{path} is out of date; run: {REGENERATE_COMMAND}\n" for path in stale + obsolete)
        return 1 if stale or obsolete or exit_code_errors else 0
    for path in stale:
        (REPO_ROOT / path).parent.mkdir(parents=True, exist_ok=True)
        (REPO_ROOT / path).write_text(expected[path], encoding="utf-8")
    for path in obsolete:
        (REPO_ROOT / path).unlink()
    return 1 if exit_code_errors else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
