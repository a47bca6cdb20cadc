"""Helpers for real nodes in network namespaces that serve SmolLM2-135M."""

import shlex
import signal

import psutil

from tests.e2e.cluster import UNLIMITED_TOKENS, RunningCommand, filter_by_argument, wait_until
from tests.e2e.namespaces import Machine
from tests.engine.inference import smollm
from tests.faults.diagnosis import RECOVERY_SECONDS

CONTEXT_TOKENS = 6144
CHAT = ("chat", "--model", "smollm2", "--no-place", "--no-start", "--temperature", 0)
STORY_PROMPT = "Write a long story about a lighthouse."
END_TOKENS = (0, 2)
PROGRESS_CHARS = 100
"""How much an answer must grow to count as running. Less than this can be in flight when a fault begins."""


def form_cluster(first: Machine, *others: Machine) -> None:
    """Pair the machines with join codes. `first` becomes the master, and each node has its machine's name."""
    for machine in (first, *others):
        machine.hostname = machine.name
    first.exo("cluster", "init").ok()
    for machine in others:
        command = first.exo("cluster", "invite", "-o", "json").ok().item["command"]
        machine.exo(*shlex.split(command)[1:]).ok()
    if len(others) >= 2:
        wait_until(lambda: len(first.call("status")["item"]["voters"]) == 3, "three voters")


def place_split(machine: Machine, *options: object, context_tokens: int = CONTEXT_TOKENS) -> None:
    """Replace all placements with the model, split over two nodes."""
    machine.clear()
    # A story soon repeats itself, and prompt lookup would then fill the context within seconds.
    defaults = ("--min-nodes", 2, "--context", context_tokens, "--draft", "none")
    machine.exo("place", "smollm2", *defaults, *options, seconds=RECOVERY_SECONDS).ok()


def wait_for_members(*machines: Machine) -> None:
    """Wait until each of the machines lists exactly these machines as members."""
    names = {machine.name for machine in machines}

    def agree() -> bool:
        return all({node["name"] for node in machine.nodes()} == names for machine in machines)

    wait_until(agree, f"the members {names}", RECOVERY_SECONDS)


def wait_until_healthy(*machines: Machine) -> None:
    wait_for_members(*machines)
    for machine in machines:
        machine.exo("status", "--wait", f"{RECOVERY_SECONDS:g}s", seconds=RECOVERY_SECONDS + 30).ok()


def list_runners(*machines: Machine) -> list[psutil.Process]:
    processes = [process for machine in machines for process in machine.list_processes()]
    return filter_by_argument(processes, "exo_cli.engine.runner.child")


def boot(machine: Machine) -> None:
    """Start the node as a service manager would: without addresses or peers."""
    machine.set_connected(True)
    machine.node = machine.spawn("node", "start")
    wait_until(machine.show, f"the node on {machine.name}")


def power_off(*machines: Machine) -> None:
    """Disconnect before killing, so that the peers get no FIN or RST."""
    for machine in machines:
        machine.set_connected(False)
    for machine in machines:
        machine.signal_all(signal.SIGKILL)
    wait_until(lambda: not any(machine.list_processes() for machine in machines), "the processes to exit")


def assert_answers(*machines: Machine) -> None:
    for machine in machines:
        result = machine.exo(*CHAT, smollm.QUESTION, "--max-tokens", 7, seconds=RECOVERY_SECONDS).ok()
        assert result.out == "The capital of France is Paris.\n", result


def spawn_story(machine: Machine) -> RunningCommand:
    """Ask for a greedy answer that cannot end before its context is full."""
    biases = [f"--logit-bias={token}=-100" for token in END_TOKENS]
    return machine.spawn(*CHAT, STORY_PROMPT, *biases, *UNLIMITED_TOKENS)


def start_story(machine: Machine) -> RunningCommand:
    story = spawn_story(machine)
    story.wait_for_output(" ", RECOVERY_SECONDS)
    return story


def wait_for_text(story: RunningCommand, n_chars: int) -> str:
    """Return the first `n_chars` characters of a running answer."""
    wait_until(lambda: len(story.out) >= n_chars or story.process.poll() is not None, "more text", RECOVERY_SECONDS)
    assert len(story.out) >= n_chars, story.wait()
    return story.out[:n_chars]


def wait_for_progress(story: RunningCommand) -> str:
    return wait_for_text(story, len(story.out) + PROGRESS_CHARS)


def interrupt(story: RunningCommand) -> None:
    story.process.send_signal(signal.SIGINT)
    story.wait()


def assert_undisturbed(machine: Machine, *texts: str) -> None:
    """Check that each text is the beginning of the story that the model tells without a fault."""
    story = spawn_story(machine)
    expected = wait_for_text(story, max(map(len, texts)))
    interrupt(story)
    for text in texts:
        assert expected.startswith(text), f"expected: {expected!r}\nreceived: {text!r}"


def assert_stories_continue(machine: Machine, *stories: RunningCommand) -> None:
    """Check that the stories go on and have lost or repeated no text, and interrupt them."""
    texts = []
    for story in stories:
        texts.append(wait_for_progress(story))
        interrupt(story)
    assert_undisturbed(machine, *texts)
