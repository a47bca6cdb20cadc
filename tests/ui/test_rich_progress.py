"""The rate and ETA of progress bars, on a fake clock."""

from exo_cli.ui.progress import ProgressRow
from exo_cli.ui.rich_console import RichConsole
from exo_cli.ui.rich_progress import ProgressDisplay


def test_rate_ignores_resumed_bytes_and_disappears_in_a_stall():
    console = RichConsole(80, color=False)
    display = ProgressDisplay(console)

    def render(seconds, mib):
        display.get_time = lambda: seconds
        display.set_rows([ProgressRow("desk", "downloading", mib << 20, 900 << 20, "bytes")])
        (line,) = console.to_lines(display.get_renderable())
        return line.plain

    assert render(0, 500).endswith(" 500/900 MiB")
    assert render(2, 510).endswith(" 510/900 MiB  5.0 MiB/s  ETA 1:18")
    assert render(60, 510).endswith(" 510/900 MiB  waiting for data")
