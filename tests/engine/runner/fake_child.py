"""A fake runner for supervisor tests. The first argument names the behavior to run.

It can ignore commands, write garbage, close its pipes and leave orphans. It uses only the stdlib to start quickly.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time


def report(**report):
    os.write(1, json.dumps(report).encode() + b"\n")


def status(name, **fields):
    report(type="StatusReport", status={"type": name, **fields})


def generate(command, cancelled):
    words = command["params"]["messages"][-1]["content"].split() if command["params"] else ["0"]
    task_id, count = command["task_id"], float("inf") if words[-1] == "forever" else int(words[-1])
    n_tokens = 0
    while n_tokens < count and task_id not in cancelled:
        report(type="Step", texts=[{"task_id": task_id, "text": f"{n_tokens} ", "tokens": 1}])
        n_tokens += 1
        time.sleep(0.001)
    reason = "cancelled" if task_id in cancelled else "stop"
    report(type="Done", task_id=task_id, reason=reason, usage={"tokens": n_tokens})


def handle_command(order, cancelled, ignore_stop=False):
    match order["type"]:
        case "Assign":
            status("RunnerIdle")
        case "Connect":
            status("RunnerConnecting")
            status("RunnerConnected")
        case "Load":
            status("RunnerLoading", layers_loaded=0, total_layers=1)
            status("RunnerLoaded")
        case "Warmup":
            status("RunnerWarmingUp")
            status("RunnerReady")
        case "Generate":
            threading.Thread(target=generate, args=(order, cancelled), daemon=True).start()
        case "Cancel":
            cancelled.add(order["task_id"])
        case "Stop" if not ignore_stop:
            status("RunnerShuttingDown")
            status("RunnerShutdown")
            os._exit(0)


def healthy(ignore_stop=False):
    cancelled = set()
    for line in sys.stdin:
        handle_command(json.loads(line), cancelled, ignore_stop)
    os._exit(0)


def compiles():
    """Compile during the first three Pings of the warm-up, and become ready at the fourth."""
    n_pings = 0
    for order in map(json.loads, sys.stdin):
        if order["type"] == "Warmup":
            status("RunnerWarmingUp")
        elif order["type"] == "Ping":
            n_pings += 1
            report(type="Pong", is_compiling=n_pings <= 3)
            if n_pings == 4:
                status("RunnerReady")
        else:
            handle_command(order, set())


def ignores_stop():
    healthy(ignore_stop=True)


def ignores_sigterm():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    healthy(ignore_stop=True)


def never_reads():
    status("RunnerIdle")
    time.sleep(60)


def garbage():
    status("RunnerIdle")
    os.write(1, b"Loading weights: 100%\n")
    time.sleep(60)


def overlong():
    for _ in range(17):
        os.write(1, b"x" * (1 << 20))
    time.sleep(60)


def flood():
    for index in range(20000):
        report(type="Step", texts=[{"task_id": "t", "text": str(index), "tokens": 1}])
    healthy()


def crashes_with_stderr():
    status("RunnerIdle")
    status("RunnerLoading", layers_loaded=0, total_layers=1)
    for index in range(1, 31):
        print(f"line {index}\x1b[31m", file=sys.stderr)
    print("MemoryError: out of memory", file=sys.stderr)
    sys.exit(3)


def floods_stderr():
    for index in range(30000):
        sys.stderr.write(f"{index:06d} {'.' * 93}\n")
    sys.stderr.flush()
    healthy()


def fails():
    status("RunnerIdle")
    status("RunnerFailed", error_message="no such file")
    report(type="Memory", resident_bytes=1)
    sys.exit(1)


def fails_and_hangs():
    status("RunnerFailed", error_message="no such file", phase="RunnerLoading")
    time.sleep(60)


def quits():
    status("RunnerShutdown")


def closes_stdout():
    status("RunnerIdle")
    os.close(1)
    time.sleep(60)


def dies_mid_line():
    status("RunnerIdle")
    os.write(1, b'{"type":"Step","tex')
    os.kill(os.getpid(), signal.SIGKILL)


def leaves_orphan():
    status("RunnerIdle")
    subprocess.Popen(["sleep", "3"])
    report(type="Memory", resident_bytes=7)
    os._exit(3)


def reports_environment():
    open_fds = []
    for fd in range(3, 256):
        try:
            os.fstat(fd)
        except OSError:
            continue
        open_fds.append(fd)
    facts = {
        "session": os.getsid(0),
        "pid": os.getpid(),
        "fds": open_fds,
        "threads": os.environ["OPENBLAS_NUM_THREADS"],
        "custom": os.environ["CUSTOM"],
    }
    report(type="Memory", resident_bytes=0, note=json.dumps(facts))
    healthy()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
