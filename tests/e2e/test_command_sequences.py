"""Random sequences of everyday commands give the same results on demand as on a node that was started by hand.

Two differences are intended. Both keep a command's result independent of how long ago the one before it ended:

- An idle on-demand node answers as if it were cold. It reloads a warm model that has other options, and without `-m` it
  takes the last chat's model. So the reference first unloads what requests loaded of it, and is given its name.
- What requests have loaded ends with an on-demand node. So the reference unloads it when it restarts.
"""

import random
import shutil
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import mkdtemp

import psutil
import pytest

from tests.e2e.cluster import find_home_processes, wait_until
from tests.support.tiers import sample

MODELS = ("org/a", "org/b", "org/c")
DECLARED_CONTEXTS = (16384, 32768)  # Longer than any request's, so that an instance's context shows who loaded it.
N_STEPS = 14
IDLE_TIMEOUT = "EXO_NODE_START_IDLE_TIMEOUT"


class Twins:
    """Runs each command in both homes, and predicts whether the on-demand node lasts."""

    def __init__(self, home, reference, rng, scratch, *, with_server):
        self.home, self.reference, self.rng, self.scratch = home, reference, rng, scratch
        self.with_server = with_server
        self.server = None
        self.is_lasting = False
        self.declared = {}
        self.last_model = None

    @property
    def is_idle(self):
        return not self.is_lasting and not self.server

    def run(self, *argv, files=None, reference_options=(), **environment):
        """Run a command in a new folder with random variables, compare the exit codes, and return both results."""
        names = self.rng.sample(["TMPDIR", "XDG_RUNTIME_DIR", "SOME_SECRET"], self.rng.randrange(3))
        is_deleted = self.rng.random() < 0.6
        print("exo", *argv, names)  # The transcript of a failure.
        results = []
        for home, options in ((self.home, ()), (self.reference, reference_options)):
            folder = Path(mkdtemp(dir=self.scratch))
            for name, text in (files or {}).items():
                (folder / name).write_text(text)
            with chdir(folder):
                results.append(home.exo(*argv, *options, **dict.fromkeys(names, str(folder)), **environment))
            if is_deleted:
                shutil.rmtree(folder)
        assert results[0].code == results[1].code, results
        assert "Traceback" not in results[0].err
        return results

    def cool_reference(self, *models):
        """Unload what requests have loaded of these models."""
        for each in self.reference.call("instances")["items"]:
            if each["model"] in models and each["context_tokens"] != self.declared.get(each["model"]):
                self.reference.delete(each["instance_id"])

    def open_server(self):
        if self.with_server:
            self.server = self.home.spawn("serve", "--no-auto-place", "--listen", "127.0.0.1:0")
            wait_until(lambda: "serving " in self.server.err, "the server")

    def close_server(self):
        if self.server:
            self.server.process.terminate()
            self.server.wait()
            self.server = None

    def check_lifetime(self):
        if self.is_lasting or self.server:
            assert ("temporary" not in self.home.call("status")["item"]) == self.is_lasting

    # Steps

    def chat(self, **environment):
        model = self.rng.choice(MODELS)
        options, reference_options = ("-m", model), ()
        if self.is_idle and self.last_model and self.rng.random() < 0.4:
            model = self.last_model
            options, reference_options = (), ("-m", model)
        if self.is_idle:
            self.cool_reference(model)
        results = self.run("chat", "hello", "-o", "json", *options, reference_options=reference_options, **environment)
        answer, expected = ({key: result.ok().item[key] for key in ("model", "text", "source")} for result in results)
        assert answer == expected
        assert (answer["model"], answer["text"]) == (model, "hello")
        self.last_model = model

    def launch(self):
        self.run("launch", "-m", self.rng.choice(MODELS), "--context", 1024, "--", "true")[0].ok()

    def batch(self):
        model = self.rng.choice(MODELS)
        if self.is_idle:
            self.cool_reference(model)
        result, expected = self.run("batch", "rows.txt", "-m", model, "--preview", 1, files={"rows.txt": "one\n"})
        assert "one" in result.ok().out
        assert result.out == expected.out

    def place(self):
        model = self.rng.choice(MODELS)
        context = self.declared.get(model) or self.rng.choice(DECLARED_CONTEXTS)
        self.run("place", model, "--context", context)[0].ok()
        self.declared[model], self.is_lasting = context, True

    def apply(self):
        wanted, files = self.choose_file()
        self.run("apply", "-f", "models.toml", files=files)[0].ok()
        self.declared, self.is_lasting = self.declared | wanted, True

    def diff(self):
        self.run("diff", "-f", "models.toml", files=self.choose_file()[1])

    def choose_file(self):
        model, context = self.rng.choice(MODELS), self.rng.choice(DECLARED_CONTEXTS)
        return {model: context}, {"models.toml": f'[models."{model}"]\ncontext = {context}\n'}

    def export(self):
        exported, expected = self.run("apply", "--export")
        assert exported.ok().out == expected.out
        assert {model for model in MODELS if model in exported.out} == self.declared.keys()

    def delete(self):
        model = self.rng.choice([*self.declared] or MODELS)
        if self.run("delete", model)[0].code == 0:
            self.declared.pop(model, None)

    def read(self):
        self.run(*self.rng.choice([("ls",), ("replay",), ("node", "logs")]))[0].ok()

    def fail(self):
        model = self.rng.choice(MODELS)
        commands = [("place", model, "--context", 10**8), ("rm", model), ("delete", "org/none"), ("apply", "-f", "no")]
        assert self.run(*self.rng.choice(commands))[0].code != 0

    def restart(self):
        """Stop or kill both nodes. Only the reference is started again."""
        self.cool_reference(*MODELS)
        node = self.home.show()
        if self.rng.random() < 0.5 and node and (self.server or self.home.runners()):
            print("kill -9")
            psutil.Process(node["pid"]).kill()
            self.reference.kill()
        else:
            print("exo node stop")
            self.home.exo("node", "stop")  # A node without a model has already exited.
            self.reference.stop()
        self.close_server()
        wait_until(lambda: not find_home_processes(self.home), "all processes to exit")
        self.is_lasting = False
        self.reference.start()
        self.open_server()
        self.export()


def list_ready(home):
    instances = home.call("instances")["items"]
    return {(each["model"], each["context_tokens"]) for each in instances if each["status"] == "ready"}


@pytest.fixture
def homes(new_home, script):
    homes = new_home(), new_home()
    engine = f"scripted:{script('slots 2', 'echo')}"
    for home in homes:
        home.environment |= {"EXO_ENGINE": engine, "EXO_NODE_START_BEACON": "false", "HF_HUB_OFFLINE": "1"}
        del home.environment[IDLE_TIMEOUT]
    yield homes
    for home in homes:
        for process in find_home_processes(home):
            with suppress(psutil.NoSuchProcess):
                process.kill()


@pytest.mark.parametrize("seed", sample(range(22), long=(1, 2), rest=pytest.mark.explore))
def test_commands_give_the_results_of_a_node_started_by_hand(homes, tmp_path, seed):
    home, reference = homes
    rng = random.Random(seed)
    twins = Twins(home, reference, rng, tmp_path, with_server=seed % 3 == 1)
    reference.start()
    twins.open_server()
    twins.chat()  # Before it, there is no log to replay.
    steps = [twins.chat, twins.launch, twins.restart] * 2 + [twins.chat, twins.batch, twins.place, twins.apply]
    steps += [twins.export, twins.diff, twins.delete, twins.read, twins.fail]
    for step in rng.choices(steps, k=N_STEPS):
        step()
        twins.check_lifetime()

    twins.close_server()
    twins.run("launch", "-m", MODELS[0], "--context", 1024, "--", "true", **{IDLE_TIMEOUT: "1s"})[0].ok()
    twins.check_lifetime()
    if twins.is_lasting:
        home.exo("node", "stop").ok()
    wait_until(lambda: not find_home_processes(home), "all processes to exit", 30)

    twins.export()
    home.exo("node", "start", "--detach").ok()
    wait_until(lambda: list_ready(home) >= twins.declared.items(), f"{twins.declared} to return", 30)
    assert twins.is_lasting or list_ready(home) == twins.declared.items()
    home.exo("node", "stop").ok()
