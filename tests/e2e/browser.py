"""Minimal headless Chromium driver.

Uses the Chrome DevTools Protocol (CDP) over a pair of pipes, as NUL-terminated JSON messages.
"""

import itertools
import json
import os
import subprocess

PROGRAM = "chromium"
QUIET = (
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync",
    "--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage",
)  # fmt: skip
KEYS = {"ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40, "Tab": 9}
SHIFT, CTRL = 8, 2


class Browser:
    """A browser process with a single tab."""

    def __init__(self, folder, page, size=(1400, 900)):
        child_read_fd, self._out = os.pipe()
        self._in, child_write_fd = os.pipe()
        # Chromium expects the CDP pipes on file descriptors 3 and 4.
        command = f'exec {PROGRAM} "$@" 3<&{child_read_fd} 4>&{child_write_fd}'
        argv = [*QUIET, f"--user-data-dir={folder}", f"--window-size={size[0]},{size[1]}", "--remote-debugging-pipe"]
        self._process = subprocess.Popen(
            ["bash", "-c", command, "browser", *argv, "about:blank"],
            pass_fds=(child_read_fd, child_write_fd), stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
        )  # fmt: skip
        os.close(child_read_fd)
        os.close(child_write_fd)
        self._numbers, self._rest, self._session = itertools.count(1), b"", None
        self.problems = []
        try:
            self._attach(page)
        except BaseException:
            self.close()
            raise

    def _attach(self, page):
        [target] = [info for info in self.ask("Target.getTargets")["targetInfos"] if info["type"] == "page"]
        self._session = self.ask("Target.attachToTarget", targetId=target["targetId"], flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.ask(f"{domain}.enable")
        self.open(page)

    def ask(self, method, **params):
        """Send a CDP command and return its result, recording any problems reported in the meantime."""
        request_id = next(self._numbers)
        message = {"id": request_id, "method": method, "params": params}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._out, json.dumps(message).encode() + b"\0")
        while (response := self._told()).get("id") != request_id:
            self._note(response)
        assert "error" not in response, response
        return response["result"]

    def open(self, page):
        """Navigate to a URL and wait for the load event."""
        self.ask("Page.navigate", url=page)
        while True:
            message = self._told()
            self._note(message)
            if message.get("method") == "Page.loadEventFired":
                return

    def run(self, expression):
        """Evaluate a JavaScript expression after the next frame is rendered."""
        wait = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
        response = self.ask(
            "Runtime.evaluate", expression=f"{wait}.then(() => ({expression}))", awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in response, response["exceptionDetails"]
        return response["result"].get("value")

    def press(self, key, modifiers=0):
        """Press and release a key."""
        text = {} if key in KEYS else {"text": key}
        code = {"windowsVirtualKeyCode": KEYS.get(key, ord(key[0]))}
        self.ask("Input.dispatchKeyEvent", type="keyDown", key=key, modifiers=modifiers, **text, **code)
        self.ask("Input.dispatchKeyEvent", type="keyUp", key=key, modifiers=modifiers, **code)

    def point(self, selector, kind="mouseMoved", **params):
        """Dispatch a mouse event at the center of the first element matching `selector`."""
        middle = "(box => [box.x + box.width / 2, box.y + box.height / 2])"
        x, y = self.run(f"{middle}(document.querySelector({json.dumps(selector)}).getBoundingClientRect())")
        self.ask("Input.dispatchMouseEvent", type=kind, x=x, y=y, **params)

    def click(self, selector):
        """Left-click the first element matching `selector`."""
        for kind in ("mousePressed", "mouseReleased"):
            self.point(selector, kind, button="left", clickCount=1)

    def close(self):
        """Terminate the browser and close the pipes."""
        self._process.terminate()
        self._process.wait(20)
        os.close(self._in)
        os.close(self._out)

    def _told(self):
        while b"\0" not in self._rest:
            chunk = os.read(self._in, 1 << 16)
            assert chunk, "the browser exited"
            self._rest += chunk
        message, _, self._rest = self._rest.partition(b"\0")
        return json.loads(message)

    def _note(self, told):
        """Record script errors, log entries (such as CSP violations) and network requests."""
        match told.get("method"):
            case "Runtime.exceptionThrown" | "Log.entryAdded":
                self.problems.append(told["params"])
            case "Network.requestWillBeSent" if not told["params"]["request"]["url"].startswith(("file:", "about:")):
                self.problems.append(told["params"]["request"]["url"])
