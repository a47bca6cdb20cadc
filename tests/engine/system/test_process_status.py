"""The status of a process through its whole life."""

import os
import signal
import subprocess

from exo_cli.engine.system.process_status import is_alive, is_suspended
from tests.e2e.cluster import wait_until


def test_suspended_process_is_alive_but_a_zombie_is_not():
    with subprocess.Popen(["sleep", "60"]) as process:
        try:
            assert (is_alive(process.pid), is_suspended(process.pid)) == (True, False)
            process.send_signal(signal.SIGSTOP)
            wait_until(lambda: is_suspended(process.pid), "the suspension")
            assert is_alive(process.pid)
        finally:
            process.kill()
        wait_until(lambda: not is_alive(process.pid), "the exit")
        assert os.waitpid(process.pid, 0)[0] == process.pid, "it was a zombie until now"
    assert not is_alive(process.pid)


def test_pid_of_a_damaged_lock_file_is_no_process():
    assert (is_alive(10**30), is_suspended(10**30)) == (False, False)
