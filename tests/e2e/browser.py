"""Minimal headless Chromium driver.

Uses the Chrome DevTools Protocol (CDP) over a pair of pipes, as NUL-terminated JSON messages.
"""

import itertools
import json
import os
import subprocess

PROGRAM = "chromium"
HEADLESS_FLAGS = (
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync",
    "--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage",
)  # fmt: skip
KEY_CODES = {"ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40, "Tab": 9}
SHIFT, CTRL = 8, 2


class Browser:
    """A browser process with a single tab."""

    def __init__(self, profile_dir, url, size=(1400, 900)):
        child_read_fd, self._write_fd = os.pipe()
        self._read_fd, child_write_fd = os.pipe()
        # Chromium expects the CDP pipes on file descriptors 3 and 4.
        command = f'exec {PROGRAM} "$@" 3<&{child_read_fd} 4>&{child_write_fd}'
        argv = [
            *HEADLESS_FLAGS,
            f"--user-data-dir={profile_dir}",
            f"--window-size={size[0]},{size[1]}",
            "--remote-debugging-pipe",
        ]
        self._process = subprocess.Popen(
            ["bash", "-c", command, "browser", *argv, "about:blank"],
            pass_fds=(child_read_fd, child_write_fd), stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
        )  # fmt: skip
        os.close(child_read_fd)
        os.close(child_write_fd)
        self._request_ids, self._buffer, self._session = itertools.count(1), b"", None
        self.problems = []
        try:
            self._attach(url)
        except BaseException:
            self.close()
            raise

    def _attach(self, url):
        [target] = [info for info in self.call("Target.getTargets")["targetInfos"] if info["type"] == "page"]
        self._session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")
        self.open(url)

    def call(self, method, **params):
        """Send a CDP command and return its result, recording any problems reported in the meantime."""
        request_id = next(self._request_ids)
        message = {"id": request_id, "method": method, "params": params}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._write_fd, json.dumps(message).encode() + b"\0")
        while (response := self._read_message()).get("id") != request_id:
            self._record_problem(response)
        assert "error" not in response, response
        return response["result"]

    def open(self, url):
        """Navigate to a URL and wait for the load event."""
        self.call("Page.navigate", url=url)
        while True:
            message = self._read_message()
            self._record_problem(message)
            if message.get("method") == "Page.loadEventFired":
                return

    def evaluate(self, expression):
        """Evaluate a JavaScript expression after the next frame is rendered."""
        wait = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
        response = self.call(
            "Runtime.evaluate", expression=f"{wait}.then(() => ({expression}))", awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in response, response["exceptionDetails"]
        return response["result"].get("value")

    def press(self, key, modifiers=0):
        """Press and release a key."""
        text = {} if key in KEY_CODES else {"text": key}
        code = {"windowsVirtualKeyCode": KEY_CODES.get(key, ord(key[0]))}
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, modifiers=modifiers, **text, **code)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, modifiers=modifiers, **code)

    def send_mouse_event(self, selector, kind="mouseMoved", **params):
        """Dispatch a mouse event at the center of the first element matching `selector`."""
        middle = "(box => [box.x + box.width / 2, box.y + box.height / 2])"
        x, y = self.evaluate(f"{middle}(document.querySelector({json.dumps(selector)}).getBoundingClientRect())")
        self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, **params)

    def click(self, selector):
        """Left-click the first element matching `selector`."""
        for kind in ("mousePressed", "mouseReleased"):
            self.send_mouse_event(selector, kind, button="left", clickCount=1)

    def close(self):
        """Terminate the browser and close the pipes."""
        self._process.terminate()
        self._process.wait(20)
        os.close(self._read_fd)
        os.close(self._write_fd)

    def _read_message(self):
        while b"\0" not in self._buffer:
            chunk = os.read(self._read_fd, 1 << 16)
            assert chunk, "the browser exited"
            self._buffer += chunk
        message, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(message)

    def _record_problem(self, message):
        """Record script errors, log entries (such as CSP violations) and network requests."""
        match message.get("method"):
            case "Runtime.exceptionThrown" | "Log.entryAdded":
                self.problems.append(message["params"])
            case "Network.requestWillBeSent" if not message["params"]["request"]["url"].startswith(("file:", "about:")):
                self.problems.append(message["params"]["request"]["url"])
