"""`exo top`: a live dashboard of nodes, runners and requests."""

import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import typer

from exo_cli.api import Client, Endpoint, EndpointOption, ExoError, Host, UnavailableError
from exo_cli.ui import views
from exo_cli.ui.replay import reason_lines
from exo_cli.ui.screen import Screen
from exo_cli.ui.top import KEYS, Picture, Subject, head, page_lines, top_lines

LOOK_SECONDS = 1.0
LINES = 200


def look(client: Client) -> Picture:
    """Fetch the cluster's current status, nodes, runners and tasks."""
    runners = client.call("runners")
    return Picture(
        cluster=client.call("status")["item"],
        nodes=client.call("nodes")["items"],
        runners=runners["items"],
        tasks=client.call("tasks")["items"],
        revision=runners["revision"],
    )


def page(client: Client, what: str, subject: Subject) -> Sequence[str]:
    """Fetch the lines of the `logs` or `why` page for a node or runner."""
    if what == "why":
        return reason_lines(client.call("why", id=subject.name)["items"])
    method, key = ("node_logs", "node_id") if subject.kind == "node" else ("runner_logs", "runner_id")
    stream = client.stream(method, deadline_seconds=10, **{key: subject.name}, lines=LINES)
    return [str(event.get("text")) for event in stream if event.get("type") == "line"]


class Looking:
    """Refreshes `snapshot` on its own thread and connection, so that a hung node cannot block key handling."""

    def __init__(self, endpoint: Endpoint, first: Picture) -> None:
        """Start polling, beginning with an initial snapshot."""
        self.picture = first
        self._endpoint = endpoint
        self._asked: tuple[str, Subject] | None = None
        self._wakes, self._is_over = threading.Event(), False
        threading.Thread(target=self._run, daemon=True).start()

    def ask(self, what: str | None, subject: Subject | None) -> None:
        """Poll a detail page from now on, or the overview if either argument is None."""
        self._asked = None if what is None or subject is None else (what, subject)
        self.picture = replace(self.picture, page=(), fault="")
        self._wakes.set()

    def stop(self) -> None:
        """Signal the polling thread to exit."""
        self._is_over = True
        self._wakes.set()

    def _run(self) -> None:
        client: Client | None = None
        while not self._is_over:
            try:
                client = client or Client(self._endpoint)
                request = self._asked
                snapshot = (
                    look(client) if request is None else replace(self.picture, page=page(client, *request), fault="")
                )
                if request == self._asked:
                    self.picture = snapshot
            except ExoError as error:
                self.picture = replace(self.picture, fault=error.message.partition("\n")[0])
                if client is not None and isinstance(error, UnavailableError):
                    client.close()
                    client = None
            self._wakes.wait(LOOK_SECONDS)
            self._wakes.clear()
        if client is not None:
            with suppress(OSError):
                client.close()


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def top(ctx: typer.Context, endpoint: EndpointOption = None) -> None:
    """Monitor nodes, memory, runners and running requests.

    On a terminal, shows a live dashboard. Keys: up and down select a row, l shows its logs, w explains what blocks it,
    d deletes its instance or cancels the request, r steps back through the event log, q quits. In a pipe, prints one
    snapshot and exits.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        if Screen.is_there():
            Live(host, client).run()
            return
        snapshot = look(client)
    host.console.data(head(snapshot))
    for kind, items in snapshot.lists:
        if items:
            host.console.data("")
            host.console.table(views.table(kind, items), plain=True)


_DRAW_SECONDS = 0.5
_STEPS = {"down": 1, "j": 1, "up": -1, "k": -1, "page down": 10, "page up": -10}


class Live:
    """Interactive dashboard. Deletions and cancellations are sent synchronously, before the next key is read."""

    def __init__(self, host: Host, client: Client) -> None:
        """Fetch the first snapshot and start polling. Raises ExoError if the node does not respond."""
        self._host, self._client = host, client
        self._looking = Looking(host.endpoint, look(client))
        self._chosen: Subject | None = None
        self._page, self._note = "", ""
        # Target of the open confirmation prompt, which stays fixed even if the selection changes.
        self._doomed: Subject | None = None

    def run(self) -> None:
        """Redraw the screen and handle keys until the user quits."""
        try:
            with Screen() as screen:
                while True:
                    self._choose(0)
                    self._draw(screen)
                    key = screen.key(_DRAW_SECONDS)
                    if key == "gone" or (key == "q" and self._doomed is None):
                        return
                    if key:
                        self._press(screen, key)
        finally:
            self._looking.stop()

    def _draw(self, screen: Screen) -> None:
        columns, lines = screen.measure()
        snapshot = self._looking.picture
        if self._page and self._chosen is not None:
            title = f"{self._page}: {self._chosen.kind} {self._chosen.name}"
            screen.draw(page_lines(snapshot, title, columns, lines))
        else:
            screen.draw(top_lines(snapshot, self._chosen, columns, lines, self._note or KEYS))

    def _choose(self, step: int) -> None:
        """Move the selection by `step` rows. It follows its item across refreshes, or resets to the first row."""
        subjects = self._looking.picture.subjects
        names = [subject[:2] for subject in subjects]
        current = names.index(self._chosen[:2]) if self._chosen and self._chosen[:2] in names else None
        if not self._page:
            index = 0 if current is None else min(max(current + step, 0), len(subjects) - 1)
            self._chosen = subjects[index] if subjects else None

    def _press(self, screen: Screen, key: str) -> None:
        if self._doomed is not None:
            self._answer(key, self._doomed)
            return
        self._note = ""
        if self._page:
            self._show("" if key in {"escape", "back", "left", "h"} else self._page)
        elif key in _STEPS:
            self._choose(_STEPS[key])
        elif key == "r":
            self._replay(screen)
        elif self._chosen is not None and key in {"l", "w", "d"}:
            if key != "d":
                self._open("logs" if key == "l" else "why", self._chosen)
            else:
                self._ask(self._chosen)

    def _open(self, what: str, subject: Subject) -> None:
        if subject.kind == "task":
            self._note = f"tasks have no {what} page; select a runner"
        else:
            self._show(what)

    def _show(self, what: str) -> None:
        if what != self._page:
            self._page = what
            self._looking.ask(what or None, self._chosen)

    def _ask(self, subject: Subject) -> None:
        if subject.kind == "node":
            self._note = f"cannot delete a node; use exo node drain {subject.name}"
            return
        self._doomed = subject
        instance = f"delete {subject.item.get('instance_id')} ({subject.item.get('model')}) and cancel its requests?"
        self._note = f"{instance if subject.kind == 'runner' else f'cancel {subject.name}?'} [y/N]"

    def _answer(self, key: str, doomed: Subject) -> None:
        self._doomed, self._note = None, ""
        if key not in {"y", "Y"}:
            return
        kind, name, item = doomed
        try:
            if kind == "task":
                self._client.call("cancel_task", task_id=name)
            else:
                self._client.call("delete", instance_id=item.get("instance_id"), **self._host.command())
            self._note = f"stopping {name}"
        except ExoError as error:
            self._note = error.message.partition("\n")[0]

    def _replay(self, screen: Screen) -> None:
        """Run `exo replay --step` in the terminal, starting at the displayed revision."""
        if self._host.endpoint.socket_path is None:
            self._note = "the event log is remote; run exo replay on that node's machine"
            return
        try:
            log = self._client.call("node")["item"].get("log_dir")
        except ExoError as error:
            self._note = error.message.partition("\n")[0]
            return
        revision = str(self._looking.picture.revision)
        # -P keeps the working directory off sys.path.
        argv = [sys.executable, "-P", "-m", "exo_cli", "replay", str(log), "--step", "--at", revision]
        with screen.lent():
            process = subprocess.run(argv, check=False)
        self._note = "" if process.returncode == 0 else f"exo replay exited with {process.returncode}"
