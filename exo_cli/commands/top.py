"""`exo top`: a live dashboard of nodes, runners and requests."""

import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import typer

from exo_cli.api import Client, Endpoint, EndpointOption, ExoError, Host, UnavailableError
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import should_use_color
from exo_cli.ui.replay import format_planner_reasons
from exo_cli.ui.screen import Screen
from exo_cli.ui.top import TopEntry, TopSnapshot, format_top_header

POLL_SECONDS = 1.0
LOG_LINES = 200


def fetch_snapshot(client: Client) -> TopSnapshot:
    """Fetch the cluster's current status, nodes, runners and tasks."""
    runners = client.call(rpc.runners(remote_memory=True))
    return TopSnapshot(
        cluster=client.call(rpc.status())["item"],
        nodes=client.call(rpc.nodes())["items"],
        runners=runners["items"],
        tasks=client.call(rpc.tasks())["items"],
        revision=runners["revision"],
    )


def fetch_detail_page(client: Client, page_name: str, subject: TopEntry) -> Sequence[str]:
    """Fetch the lines of a node's or runner's detail page: its `logs`, or `why` the planner is blocked on it."""
    if page_name == "why":
        return format_planner_reasons(client.call(rpc.why(id=subject.name))["items"])
    if subject.kind == "node":
        stream = client.stream(rpc.node_logs(node_id=subject.name, lines=LOG_LINES), deadline_seconds=10)
    else:
        stream = client.stream(rpc.runner_logs(runner_id=subject.name, lines=LOG_LINES), deadline_seconds=10)
    return [str(event.get("text")) for event in stream if event.get("type") == "line"]


class SnapshotPoller:
    """Refreshes `snapshot` on its own thread and connection, so that a hung node cannot block key handling."""

    def __init__(self, endpoint: Endpoint, initial: TopSnapshot) -> None:
        self.snapshot = initial
        self._endpoint = endpoint
        self._page_request: tuple[str, TopEntry] | None = None
        self._wakeup = threading.Event()
        self._stopped = False
        threading.Thread(target=self._poll_loop, daemon=True).start()

    def request_page(self, page_name: str | None, subject: TopEntry | None) -> None:
        """Poll a detail page from now on, or the overview if either argument is None."""
        self._page_request = None if page_name is None or subject is None else (page_name, subject)
        self.snapshot = replace(self.snapshot, page=(), error="")
        self._wakeup.set()

    def stop(self) -> None:
        self._stopped = True
        self._wakeup.set()

    def _poll_loop(self) -> None:
        """Refresh the overview or the requested page until stopped, reconnecting if the node is unavailable."""
        client: Client | None = None
        while not self._stopped:
            try:
                client = client or Client(self._endpoint)
                page_request = self._page_request
                if page_request is None:
                    snapshot = fetch_snapshot(client)
                else:
                    snapshot = replace(self.snapshot, page=fetch_detail_page(client, *page_request), error="")
                if page_request == self._page_request:  # Otherwise the user has switched pages meanwhile.
                    self.snapshot = snapshot
            except ExoError as error:
                self.snapshot = replace(self.snapshot, error=error.message.partition("\n")[0])
                if client is not None and isinstance(error, UnavailableError):
                    client.close()
                    client = None
            self._wakeup.wait(POLL_SECONDS)
            self._wakeup.clear()
        if client is not None:
            with suppress(OSError):
                client.close()


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def top(ctx: typer.Context, endpoint: EndpointOption = None) -> None:
    """Monitor nodes, GPUs, memory, runners and running requests.

    On a terminal, shows a live dashboard. Keys: up and down select a row, l shows its logs, w explains what blocks it,
    d deletes its instance or cancels the request, r steps back through the event log, q quits. In a pipe, prints one
    snapshot and exits.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        if Screen.is_supported():
            Dashboard(host, client).run()
            return
        snapshot = fetch_snapshot(client)
    host.console.data(format_top_header(snapshot))
    for kind, items in snapshot.tables:
        if items:
            host.console.data("")
            host.console.table(views.build_table(kind, items), plain=True)


_REDRAW_SECONDS = 0.5
_KEY_STEPS = {"down": 1, "j": 1, "up": -1, "k": -1, "page down": 10, "page up": -10}


class Dashboard:
    """Interactive dashboard. Deletions and cancellations are sent synchronously, before the next key is read."""

    def __init__(self, host: Host, client: Client) -> None:
        """Fetch the first snapshot and start polling. Raises ExoError if the node does not respond."""
        self._host = host
        self._client = client
        self._poller = SnapshotPoller(host.endpoint, fetch_snapshot(client))
        self._selected: TopEntry | None = None
        self._page = ""
        self._status_line = ""
        # Target of the open confirmation prompt, which stays fixed even if the selection changes.
        self._pending_delete: TopEntry | None = None

    def run(self) -> None:
        try:
            with Screen() as screen:
                while True:
                    self._move_selection(0)  # Find the selected item in the latest snapshot.
                    self._draw(screen)
                    key = screen.read_key(_REDRAW_SECONDS)
                    is_eof = key == "gone"
                    if is_eof or (key == "q" and self._pending_delete is None):  # In a prompt, `q` answers no.
                        return
                    if key:
                        self._handle_key(screen, key)
        finally:
            self._poller.stop()

    def _draw(self, screen: Screen) -> None:
        from exo_cli.ui.rich_console import RichConsole
        from exo_cli.ui.top_screen import KEY_HELP, render_detail_page, render_top

        width, height = screen.measure()
        # `color=False` would turn off bold and reverse video too. Setting `no_color` removes only the colors.
        console = RichConsole(width, color=True)
        console.no_color = not should_use_color(self._host.console.out, self._host.console.color, os.environ)
        snapshot = self._poller.snapshot
        if self._page and self._selected is not None:
            title = f"{self._page}: {self._selected.kind} {self._selected.name}"
            screen.draw(render_detail_page(console, snapshot, title, height, is_prose=self._page == "why"))
        else:
            screen.draw(render_top(console, snapshot, self._selected, height, self._status_line or KEY_HELP))

    def _move_selection(self, step: int) -> None:
        """Move the selection by `step` rows from the selected item's position in the latest snapshot.

        Select the first row if that item is gone. Do nothing while a detail page is open.
        """
        if self._page:
            return
        entries = self._poller.snapshot.entries
        if not entries:
            self._selected = None
            return
        keys = [(entry.kind, entry.name) for entry in entries]
        selected_key = (self._selected.kind, self._selected.name) if self._selected else None
        index = 0
        if selected_key in keys:
            index = min(max(keys.index(selected_key) + step, 0), len(entries) - 1)
        self._selected = entries[index]

    def _handle_key(self, screen: Screen, key: str) -> None:
        """Send a key to the open confirmation prompt, else to the open detail page, else to the overview."""
        if self._pending_delete is not None:
            self._handle_confirmation(key, self._pending_delete)
            return
        self._status_line = ""
        if self._page:
            if key in {"escape", "back", "left", "h"}:
                self._set_page("")
        elif key in _KEY_STEPS:
            self._move_selection(_KEY_STEPS[key])
        elif key == "r":
            self._launch_replay(screen)
        elif self._selected is not None and key == "d":
            self._prompt_delete(self._selected)
        elif self._selected is not None and key in {"l", "w"}:
            self._open_page("logs" if key == "l" else "why", self._selected)

    def _open_page(self, page_name: str, subject: TopEntry) -> None:
        if subject.kind == "task":
            self._status_line = f"tasks have no {page_name} page; select a runner"
        else:
            self._set_page(page_name)

    def _set_page(self, page_name: str) -> None:
        if page_name != self._page:
            self._page = page_name
            self._poller.request_page(page_name or None, self._selected)

    def _prompt_delete(self, subject: TopEntry) -> None:
        """Open a y/N prompt to delete the selected runner's instance, or to cancel the selected task."""
        if subject.kind == "node":
            self._status_line = f"cannot delete a node; use exo node drain {subject.name}"
            return
        self._pending_delete = subject
        if subject.kind == "runner":
            item = subject.item
            question = f"delete {item.get('instance_id')} ({item.get('model')}) and cancel its requests?"
        else:
            question = f"cancel {subject.name}?"
        self._status_line = f"{question} [y/N]"

    def _handle_confirmation(self, key: str, target: TopEntry) -> None:
        """Close the confirmation prompt and, if the key is `y`, cancel the task or delete the runner's instance."""
        self._pending_delete = None
        self._status_line = ""
        if key not in {"y", "Y"}:
            return
        kind, name, item = target
        try:
            if kind == "task":
                self._client.call(rpc.cancel_task(task_id=name))
            else:
                self._client.call(rpc.delete(instance_id=item.get("instance_id"), **self._host.command_metadata()))
            self._status_line = f"stopping {name}"
        except ExoError as error:
            self._status_line = error.message.partition("\n")[0]

    def _launch_replay(self, screen: Screen) -> None:
        """Run `exo replay --step` in the terminal, starting at the displayed revision."""
        if self._host.endpoint.socket_path is None:
            self._status_line = "the event log is remote; run exo replay on that node's machine"
            return
        try:
            log = self._client.call(rpc.node())["item"].get("log_dir")
        except ExoError as error:
            self._status_line = error.message.partition("\n")[0]
            return
        revision = str(self._poller.snapshot.revision)
        # -P keeps the working directory off sys.path.
        argv = [sys.executable, "-P", "-m", "exo_cli", "replay", str(log), "--step", "--at", revision]
        with screen.suspend():
            process = subprocess.run(argv, check=False)
        self._status_line = "" if process.returncode == 0 else f"exo replay exited with {process.returncode}"
