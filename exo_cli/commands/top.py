"""The live picture: what is drawn, and what each key does.

`exo top`: nodes, runners and requests as they are, again and again.

Looking: the cluster, once a second, beside the keys: a node that hangs must not hold them up.
"""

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
    """The cluster at this moment."""
    runners = client.call("runners")
    return Picture(
        cluster=client.call("status")["item"],
        nodes=client.call("nodes")["items"],
        runners=runners["items"],
        tasks=client.call("tasks")["items"],
        revision=runners["revision"],
    )


def page(client: Client, what: str, subject: Subject) -> Sequence[str]:
    """The `logs` of a thing, or `why` nothing happens to it."""
    if what == "why":
        return reason_lines(client.call("why", id=subject.name)["items"])
    method, key = ("node_logs", "node_id") if subject.kind == "node" else ("runner_logs", "runner_id")
    told = client.stream(method, deadline_seconds=10, **{key: subject.name}, lines=LINES)
    return [str(event.get("text")) for event in told if event.get("type") == "line"]


class Looking:
    """Keeps `picture` new, in a thread of its own with a connection of its own, until `stop`."""

    def __init__(self, endpoint: Endpoint, first: Picture) -> None:
        """Begin with a picture that was taken already."""
        self.picture = first
        self._endpoint = endpoint
        self._asked: tuple[str, Subject] | None = None
        self._wakes, self._is_over = threading.Event(), False
        threading.Thread(target=self._run, daemon=True).start()

    def ask(self, what: str | None, subject: Subject | None) -> None:
        """Have a page instead of the list from now on, or the list again."""
        self._asked = None if what is None or subject is None else (what, subject)
        self.picture = replace(self.picture, page=(), fault="")
        self._wakes.set()

    def stop(self) -> None:
        """Look no more."""
        self._is_over = True
        self._wakes.set()

    def _run(self) -> None:
        client: Client | None = None
        while not self._is_over:
            try:
                client = client or Client(self._endpoint)
                asked = self._asked
                seen = look(client) if asked is None else replace(self.picture, page=page(client, *asked), fault="")
                if asked == self._asked:
                    self.picture = seen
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
    """Watch the nodes, their memory, the runners and the requests at work.

    On a terminal it is a picture that moves, with keys: up and down choose, l shows the logs of what is chosen, w why
    nothing happens to it, d deletes its instance or ends the request, r walks through the log from this moment
    backwards, q leaves. In a pipe it is one picture, and the end.
    """
    host = Host.of(ctx)
    with host.connect() as client:
        if Screen.is_there():
            Live(host, client).run()
            return
        picture = look(client)
    host.console.data(head(picture))
    for kind, items in picture.lists:
        if items:
            host.console.data("")
            host.console.table(views.table(kind, items), plain=True)


_DRAW_SECONDS = 0.5
_STEPS = {"down": 1, "j": 1, "up": -1, "k": -1, "page down": 10, "page up": -10}


class Live:
    """See the module. What changes something is asked for here, and is answered before the next key."""

    def __init__(self, host: Host, client: Client) -> None:
        """Take a first picture. Raises ExoError: there is nothing to be seen."""
        self._host, self._client = host, client
        self._looking = Looking(host.endpoint, look(client))
        self._chosen: Subject | None = None
        self._page, self._note = "", ""
        # What is to go if the answer is yes, be something else chosen by then or not.
        self._doomed: Subject | None = None

    def run(self) -> None:
        """Draw, and do what the keys say, until somebody leaves."""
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
        picture = self._looking.picture
        if self._page and self._chosen is not None:
            title = f"{self._page} of {self._chosen.kind} {self._chosen.name}"
            screen.draw(page_lines(picture, title, columns, lines))
        else:
            screen.draw(top_lines(picture, self._chosen, columns, lines, self._note or KEYS))

    def _choose(self, step: int) -> None:
        """Go so many rows on. What is chosen stays so wherever it moves; when it is gone, the first is."""
        subjects = self._looking.picture.subjects
        names = [each[:2] for each in subjects]
        here = names.index(self._chosen[:2]) if self._chosen and self._chosen[:2] in names else None
        if not self._page:
            place = 0 if here is None else min(max(here + step, 0), len(subjects) - 1)
            self._chosen = subjects[place] if subjects else None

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
            self._note = f"a task has no {what}; choose a runner"
        else:
            self._show(what)

    def _show(self, what: str) -> None:
        if what != self._page:
            self._page = what
            self._looking.ask(what or None, self._chosen)

    def _ask(self, subject: Subject) -> None:
        if subject.kind == "node":
            self._note = f"a node is not deleted; exo node drain {subject.name} empties it"
            return
        self._doomed = subject
        instance = f"delete {subject.item.get('instance_id')} ({subject.item.get('model')})? Its chats end"
        self._note = f"{instance if subject.kind == 'runner' else f'end {subject.name}?'} [y/N]"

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
            self._note = f"{name} ends"
        except ExoError as error:
            self._note = error.message.partition("\n")[0]

    def _replay(self, screen: Screen) -> None:
        """Hand the terminal to `exo replay`, at the record that this picture shows."""
        if self._host.endpoint.socket_path is None:
            self._note = "the log is on the machine of the node that is asked: exo replay goes there"
            return
        try:
            log = self._client.call("node")["item"].get("log_dir")
        except ExoError as error:
            self._note = error.message.partition("\n")[0]
            return
        revision = str(self._looking.picture.revision)
        # -P: as where a node is started in the background.
        words = [sys.executable, "-P", "-m", "exo_cli", "replay", str(log), "--step", "--at", revision]
        with screen.lent():
            ended = subprocess.run(words, check=False)
        self._note = "" if ended.returncode == 0 else f"exo replay ended with {ended.returncode}"
