"""The laws of the owner's commands: whatever else happens, the declarations are what `DeclarationModel` predicts."""

import tomllib
from contextlib import suppress
from random import Random

from exo_cli.cmdutil.placement_file import parse_placement_file
from exo_cli.engine.core.errors import ExoError, InfeasibleError
from exo_cli.engine.core.protocol import rpc
from tests.sim.gateway import Gateway
from tests.sim.laws import CRASHING_DRAFT, UNLOADABLE_KV_BITS, LawScenario
from tests.support.declaration_model import MODELS, DeclarationModel
from tests.support.placement_files import format_models, read_tables

_VALUES = {
    "context": [128, 256, 512],
    "keep-alive": ["5s", "1h"],
    "pin": [True],
    "kv-bits": [8, UNLOADABLE_KV_BITS],
    "draft": ["none", CRASHING_DRAFT],
}


def _to_params(tables):
    return parse_placement_file(tomllib.loads(format_models(tables))).models


class CommandScenario(LawScenario):
    """An owner on `n0`, whose commands alternate with requests, unloads, kills, lost nodes and partitions."""

    def __init__(self, seed):
        self.rng = Random(f"commands {seed}")
        super().__init__(seed, [self.rng.choice([2, 4, 6]) for _ in range(2)])
        self.model = DeclarationModel()

    def run(self, n_steps=10):
        events = [self._chat, self._chat, self._wait, self._kill_runners, self._lose_node, self._partition]
        for _ in range(n_steps):
            self._give(*self.model.draw(self.rng, _VALUES))
            self.check_declarations()
            if self.rng.random() < 0.6:
                self.rng.choice(events)()
                self._settle()
                self.check_declarations()
        self.check_replicas()

    def _give(self, name, *arguments):
        """Give a command to both the cluster and the model. One that does not fit changes nothing."""
        self.world.log_trace("cli", name, arguments)
        with suppress(InfeasibleError):
            getattr(self, f"_{name}")(*arguments)
            getattr(self.model, name)(*arguments)

    def _apply(self, tables, prune):
        self.gateway.call(rpc.apply(models=_to_params(tables), prune=prune))

    def _place(self, model, options, new):
        [params] = _to_params({model: options})
        params = {key: value for key, value in params.items() if key not in {"name", "replicas"}}
        self.gateway.call(rpc.place(**params, new=new))

    def _delete(self, models):
        batch_id = f"batch-{self.world.steps}"
        for model in models:
            self.gateway.call(rpc.delete(instance_id=model, batch_id=batch_id))

    def _undo(self, models):
        self.gateway.call(rpc.apply(undo=models))

    def _stop(self, model):
        self.gateway.call(rpc.delete(instance_id=model, unload=True, cancel=True))

    def _chat(self, gateway=None):
        with suppress(ExoError):
            (gateway or self.gateway).chat(self.rng.choice(MODELS))

    def _wait(self):
        self._advance(10)

    def _kill_runners(self):
        for node in self.world.nodes.values():
            for process in list(node.executor.processes.values()):
                node.executor.crash(process)

    def _lose_node(self):
        node = self.world.nodes["n1"]
        node.kill()
        self._advance(20)
        self._give(*self.model.draw(self.rng, _VALUES))
        node.start()
        self._advance(10)

    def _partition(self):
        """Give a command on one side, while the other only has requests."""
        self.world.partitions |= {("n0", "n1"), ("n1", "n0")}
        self._advance(20)
        self._give(*self.model.draw(self.rng, _VALUES))
        other_side = Gateway(self.world.nodes["n1"])
        for _ in range(3):
            self._chat(other_side)
        self.world.partitions.clear()
        self._advance(20)

    def check_declarations(self):
        """Check the export, and that an idle model does not differ from its table."""
        exported = read_tables(self.gateway.export())
        if exported != self.model.declared:
            self.world.fail(f"the export is {exported} instead of {self.model.declared}")
        for model, declaration in self.gateway.node.replica.state.declarations.items():
            tables = exported.get(model, [])
            if (
                declaration.is_unloaded
                and len(declaration.groups) == len(tables) == 1
                and not declaration.error_message
            ):
                rows = self.gateway.call(rpc.apply(models=_to_params({model: tables[0]}), dry_run=True))["items"]
                if {row["action"] for row in rows} != {"unchanged"}:
                    self.world.fail(f"the idle {model} differs from its table: {rows}")

    def check_replicas(self):
        """Check that the groups are those of the revision that runs, and that its instances have their options."""
        self._settle()
        state = self.gateway.node.replica.state
        for declaration in state.declarations.values():
            if declaration.specs != declaration.running.specs:
                self.world.fail(f"{declaration.model_id} does not run revision {declaration.running.number}")
            for group in declaration.declared_groups:
                wanted_ids = {each.placement_id for each in group.replicas if not each.is_obsolete}
                for instance in state.instances.values():
                    if instance.placement_id in wanted_ids and not instance.placement.is_resized:
                        context = None if instance.has_default_context else instance.context_tokens
                        actual = context, instance.kv_bits, instance.is_pinned
                        if actual != (group.spec.context_tokens, group.spec.kv_bits, bool(group.spec.pin)):
                            self.world.fail(f"{instance.instance_id} has {actual}, unlike its spec")
