"""A seeded scenario of placement files, applied among drains, lost masters, restores and streams, and its invariants.

`RolloutScenario(seed).run()` plays it, and `check()` judges it. To add a kind of trouble, append a function to
`disturbances` before the run. To follow the cluster over time, schedule a callback on `world`.
"""

import json
import tomllib
from collections import Counter
from copy import deepcopy
from functools import partial
from itertools import count

import trio

from exo_cli.cmdutil.placement_file import parse_placement_file
from exo_cli.engine.core.desired_state import desired_instances, serving_instances
from exo_cli.engine.core.errors import ExoError, InfeasibleError
from exo_cli.engine.core.events import InstanceTerminating
from exo_cli.engine.core.placement import Plan, plan_placement
from exo_cli.engine.core.placement.eligibility import is_closed, prefer_not_draining
from exo_cli.engine.core.protocol.commands import CordonNode, UncordonNode
from exo_cli.engine.core.protocol.instance_json import instance_items
from exo_cli.engine.core.protocol.log_format import decode_line
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.cluster_file import format_cluster_file
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.scheduler.rollout_status import misplaced_items, rollout_faults
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.rpc.handlers.apply import ApplyHandlers
from tests.sim import invariants, placements
from tests.sim.backups import take_backup
from tests.sim.chats import SimChat
from tests.sim.scenario import make_world
from tests.sim.workload import Clients
from tests.support.builders import MIB, make_card
from tests.support.placement_files import edit_models, format_models, list_differences
from tests.support.reconciling import declared_specs
from tests.support.stand_in_node import CatalogStore, StandInNode

_GOOD_DIGESTS, _BAD_DIGEST = ("1" * 64, "2" * 64), "bad".ljust(64, "0")
_LAYER_BYTES = 40 * MIB
_QUIET_SECONDS = 3
_MAX_SETTLE_SECONDS = 120


class _DigestStore(CatalogStore):
    """Has every model, with the weights that `digests` names."""

    def __init__(self, digests):
        super().__init__()
        self._digests = digests

    async def resolve(self, name):
        return make_card(name, layer_bytes=_LAYER_BYTES, commit="0" * 40, digest=self._digests.get(name, "1" * 64))


class Operator(StandInNode):
    """Runs the real `apply` handler on a copy of a state. `submission` is what it would send to the master."""

    def __init__(self, state, digests):
        super().__init__(state.copy())
        self.store, self.submission = _DigestStore(digests), None
        self.discovery = self.known_peers = self

    async def lost_peers(self):
        return {}

    async def submit(self, submission):
        self.submission = submission
        return await super().submit(submission)

    def apply(self, text, **params):
        """Return the response of the `apply` RPC for a file's text. Raises ExoError."""
        models, tables = parse_placement_file(tomllib.loads(text))
        params |= {"models": models, "adopted": [table.entry for table in tables]}
        return trio.run(ApplyHandlers(self).apply, params, None)

    def export(self):
        return "\n".join(format_cluster_file(self.state, {}))


def find_round_trip_change(state):
    """Print the cluster and apply the result, with its own weights. Return what that changes, if anything.

    A rollout or a misplaced replica has steps left, which the printed file must neither add to nor cancel.
    """
    if any(each.error_message for each in state.declarations.values()):
        return None  # The file has the failed revision, which applying it retries.
    digests = {each.model_card.model_id: each.model_card.digest for each in desired_instances(state)}
    digests |= {spec.model_card.model_id: spec.model_card.digest for spec in declared_specs(state).values()}
    unfinished_ids = {model_id for model_id, each in state.declarations.items() if each.is_rolling}
    unfinished_ids |= {item["model"] for item in misplaced_items(state)}

    placed = {(each.model_card.model_id, each.model_card.digest) for each in desired_instances(state)}
    if any(digest != digests[model_id] and model_id not in unfinished_ids for model_id, digest in placed):
        return None  # A name stands for one set of weights, so `exo diff` must report the others.

    def describe(state):
        placements = {each.instance_id: (each.keep_alive_seconds, each.placement) for each in desired_instances(state)}
        return placements, {key for each in state.declarations.values() for key in each.unloaded_ids}

    for prune in (False, True):
        operator = Operator(state, digests)
        text = operator.export()
        try:
            changes = operator.apply(text, prune=prune)
        except InfeasibleError as error:
            if unfinished_ids:  # It is blocked, and the file is refused whole.
                continue
            return f"the printed file is refused: {error.message}\n{text}"
        rows = [each for each in (*changes["items"], *changes["adoptions"]) if each["action"] != "unchanged"]
        rows = [row for row in rows if row["model"] not in unfinished_ids]
        if rows or describe(operator.state) != describe(state) or operator.export() != text:
            return f"the printed file changes the cluster ({prune=}): {rows}\n{text}\n---\n{operator.export()}"
    return None


def drain_node(scenario):
    name = scenario.rng.choice([*scenario.world.nodes])
    scenario.clients.send(CordonNode(node_id=name))
    return partial(scenario.uncordon, name)


def kill_master(scenario):
    master = scenario.master
    master.kill()
    return master.start


def freeze_master(scenario):
    scenario.master.freeze(scenario.rng.uniform(2, 8))
    return lambda: None


def isolate_node(scenario):
    """Cut a node off until both sides have a master, and have somebody apply a file meanwhile."""
    world = scenario.world
    name = scenario.rng.choice([*world.nodes])
    world.partitions |= {pair for other in world.nodes for pair in ((name, other), (other, name)) if other != name}
    scenario.advance(14)
    for _ in range(scenario.rng.choice([1, 2])):
        scenario.submit_rival_file()
    return world.partitions.clear


def restore_node(scenario):
    """Restore one node as it was before some round. Others may be down meanwhile, so that it can become master."""
    backup = scenario.rng.choice(scenario.backups)
    stopped = [node for node in scenario.nodes if node is not backup.node and scenario.rng.random() < 0.5]
    for node in stopped:
        node.kill()
    backup.restore()
    backup.node.start()

    def start_stopped():
        for node in stopped:
            node.start()

    return start_stopped


class RolloutScenario:
    """Rounds of one edit, several runs of `apply` and perhaps a disturbance. The cluster settles after each.

    Attributes:
        disturbances: Each takes the scenario, starts some trouble and returns the function that ends it.
        digests: The weights that the operator's files now have, by model.
        candidates: For each model, the tables that may have won. None stands for a pruned model.
    """

    def __init__(self, seed, n_rounds=2):
        self.world = make_world(seed, 2 + seed % 2)
        self.rng, self.clients, self.n_rounds = self.world.rng, Clients(self.world), n_rounds
        self.nodes = list(self.world.nodes.values())
        self.disturbances = [drain_node, kill_master, freeze_master, isolate_node, restore_node]
        self.backups = []
        self.models, self.digests, self.candidates = {}, {}, {}
        self._ids, self._n_open, self._is_streaming = count(), 0, True
        self.world.has_permanent_errors = True
        for node in self.nodes:
            limit = self.rng.choice([1, 1, 2, 3]) * 700 * MIB
            node.facts = node.facts.model_copy(update={"max_memory_bytes": limit, "memory_bytes": 4096 * MIB})
            node.tick_seconds = 0.5

    @property
    def master(self):
        masters = [node for node in self.nodes if node.is_alive and node.replica.is_master]
        return max(masters or self.nodes, key=lambda node: node.replica.state.term)

    @property
    def state(self):
        return self.master.replica.state

    def advance(self, seconds):
        self.world.run(self.world.now + seconds)

    def run(self):
        for node in self.nodes:
            node.start()
        self.advance(5)
        self._play_round(is_disturbed=False)
        self._keep_streaming()
        for _ in range(self.n_rounds):
            self._play_round(is_disturbed=self.rng.random() < 0.6)
        self._is_streaming = False
        self.settle()
        return self

    def _play_round(self, *, is_disturbed):
        rng, hosts = self.rng, [*self.world.nodes]
        self.backups += map(take_backup, self.nodes)
        edit_models(rng, self.models, hosts)
        if self.candidates and rng.random() < 0.4:
            self.digests[rng.choice([*self.models])] = rng.choice([*_GOOD_DIGESTS, _BAD_DIGEST])
        self._outcomes = []
        for _ in range(rng.choice([1, 2])):
            self._submit_soon(deepcopy(self.models))
        if rng.random() < 0.3:
            self.submit_rival_file()
        if is_disturbed:
            self.advance(rng.uniform(0, 5))
            repair = rng.choice(self.disturbances)(self)
            self.advance(rng.choice([3, 14]))
            repair()
        self.settle()
        self._update_candidates(self._outcomes)
        self.check_cluster_equals_a_candidate()
        if problem := find_round_trip_change(self.state):
            self.world.fail(problem)

    def submit_rival_file(self):
        """Have somebody else apply an edited copy of the file soon."""
        models = deepcopy(self.models)
        edit_models(self.rng, models, [*self.world.nodes])
        self._submit_soon(models)

    def _submit_soon(self, models):
        self._n_open += 1
        self.world.call_later(self.rng.uniform(0, 3), partial(self._apply, models, prune=self.rng.random() < 0.5))

    def _apply(self, models, *, prune):
        node = self.rng.choice([node for node in self.nodes if node.is_alive and not node.is_frozen])
        operator = Operator(node.replica.state, self.digests)
        try:
            operator.apply(format_models(models), prune=prune)
        except ExoError as error:
            self.world.log_trace("cli", f"apply is refused: {error.message}")
            self._n_open -= 1
            return
        self.world.log_trace("cli", f"apply on {node.name}: {json.dumps(models)} {prune=} {self.digests}")
        tables = {name: table | {"digest": self.digests.get(name, _GOOD_DIGESTS[0])} for name, table in models.items()}
        outcome = {"tables": tables, "prune": prune, "status": "unknown"}
        self._outcomes.append(outcome)
        submission = operator.submission.model_copy(update={"command_id": f"apply-{next(self._ids)}"})
        node.submit(submission, lambda result: outcome.update(status=result.status))
        self._n_open -= 1

    def _update_candidates(self, outcomes):
        """Runs of one round overlap, so any may be the last. An earlier round's table survives only if none counts."""
        for name in {*self.candidates, *(name for outcome in outcomes for name in outcome["tables"])}:
            deciding = [outcome for outcome in outcomes if outcome["prune"] or name in outcome["tables"]]
            is_decided = any(outcome["status"] == "committed" for outcome in deciding)
            earlier = [] if is_decided else self.candidates.get(name, [None])
            self.candidates[name] = earlier + [outcome["tables"].get(name) for outcome in deciding]

    def uncordon(self, name):
        self.settle()  # The cordon may still be on its way.
        while name in self.state.cordons:
            self.clients.send(UncordonNode(node_id=name))
            self.advance(1)

    def _keep_streaming(self):
        node = self.rng.choice(self.nodes)
        state = node.replica.state
        ready = [each for each in state.instances.values() if is_serving(state, each) and not is_closed(state, each)]
        if self._is_streaming and ready and node.is_alive and not node.is_frozen:
            SimChat(node, f"t{next(self._ids)}", self.rng.choice(prefer_not_draining(state, ready)))
        if self._is_streaming:
            self.world.call_later(3, self._keep_streaming)

    def settle(self):
        """Run until all nodes have the same state, in which nothing has loaded, drained or moved for a while."""
        deadline, last_view, quiet_since = self.world.now + _MAX_SETTLE_SECONDS, None, self.world.now
        while self.world.now - quiet_since < _QUIET_SECONDS:
            if self.world.now > deadline:
                self.world.fail(f"the cluster does not settle: {last_view} {[*rollout_faults(self.state)]}")
            self.advance(0.5)
            state = self.state
            view = [(item["instance_id"], item["status"]) for item in instance_items(state)]
            is_changing = any(status in {"loading", "downloading"} for _, status in view) or any(
                each.is_terminating or (each.replaces in state.instances and is_serving(state, each))
                for each in state.instances.values()
            )
            is_split = len(state.nodes) < len(self.nodes) or any(
                node.is_frozen
                or node.replica.state.declarations != state.declarations
                or node.replica.state.term != state.term
                for node in self.nodes
            )
            is_busy = self._n_open or (
                not self._is_streaming and any(node.replica.reconciler.admitted_tasks for node in self.nodes)
            )
            if is_changing or is_split or is_busy or view != last_view:
                last_view, quiet_since = view, self.world.now

    # Invariants

    def check_cluster_equals_a_candidate(self):
        """Check that each model is as one of the last files says, or that status says why it is not."""
        state = self.state
        items = instance_items(state)
        explained = {fault["id"] for fault in rollout_faults(state) if not fault.get("starting")}
        explained |= {item["model"] for item in items if item["status"] in {"failed", "pending"}}
        explained |= {item["model"] for item in misplaced_items(state)}
        for name, tables in self.candidates.items():
            own = [item | {"digest": self._find_digest(item)} for item in items if item["model"] == name]
            differences = [list_differences(table, own) for table in tables]
            waits_for_successor = None in tables and explained
            if all(differences) and name not in explained and not waits_for_successor:
                self.world.fail(f"{name} is none of {tables}: {differences}")

    def _find_digest(self, item):
        instance = self.state.instances.get(item["instance_id"])
        return instance and instance.model_card.digest

    def check(self):
        world, state = self.world, self.state
        invariants.check_tasks_end_once(world, invariants.check_logs_converged(world))
        invariants.check_no_stale_state(world)
        placements.check_no_duplicates(world, state)
        placements.check_deleted_never_return(world, state)
        placements.check_node_limits(world, state)
        self._check_log()
        models_by_placement = {
            item["placement_id"]: item["model"] for item in instance_items(state) if item["status"] == "failed"
        }
        failed = Counter(models_by_placement.values())
        if any(n_failed > state.declarations[name].n_replicas for name, n_failed in failed.items()):
            world.fail(f"failed instances pile up: {failed}")

    def _check_log(self):
        """Check that no rollout ended an answer, or drained a model's last replica while its successor had room."""
        state = State()
        for record in map(decode_line, invariants.reconstruct_log(self.world, self.master)):
            event = record.event
            if event.type == "TaskStatusUpdated" and event.error_message == "drained":
                self.world.fail(f"record {record.index} ends an answer")
            if isinstance(event, InstanceTerminating):
                instance = state.instances[event.instance_id]
                declaration = state.declarations[instance.served_card.model_id]
                is_last = serving_instances(state, (*declaration.placed_ids, *declaration.obsolete_ids)) == [instance]
                is_wanted = declaration.wanted_ids
                if (
                    is_last
                    and is_wanted
                    and isinstance(plan_placement(state, spec_command(state, declaration.specs[0])), Plan)
                ):
                    self.world.fail(f"record {record.index} drains the last replica, although a new one had room")
            apply(state, record)
