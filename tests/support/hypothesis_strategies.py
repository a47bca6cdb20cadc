"""Hypothesis strategies for arbitrary, often invalid event sequences. Small ID pools make collisions likely."""

from hypothesis import strategies as st

from exo_cli.engine.core.events import (
    DeleteReason,
    InstanceCreated,
    InstanceDeleted,
    InstancesYielding,
    InstanceTerminating,
    KeepAliveChanged,
    MajorityRequired,
    ModelsDeclared,
    NodeCordoned,
    NodeDownloadProgress,
    NodeGatheredInfo,
    NodeJoined,
    NodeTimedOut,
    NodeUncordoned,
    RevisionFailed,
    RolloutUpdated,
    RunnerStatusUpdated,
    SuccessorNamed,
    TaskCreated,
    TaskDeleted,
    TaskStatusUpdated,
    TermStarted,
    TopologyEdgeCreated,
    TopologyEdgeDeleted,
    TuningSaved,
    VotersChanged,
)
from exo_cli.engine.core.instance import Tuning
from exo_cli.engine.core.runners import TRANSITIONS
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.core.topology import Edge
from tests.support.builders import (
    make_card,
    make_download,
    make_instance,
    make_node_facts,
    make_record,
    make_status,
    make_task,
)
from tests.support.reconciling import make_declaration

NODES, INSTANCES, TASKS, MODELS = "abc", ("i", "j"), ("t1", "t2"), ("tiny", "other")
NODE, INSTANCE = st.sampled_from(NODES), st.sampled_from(INSTANCES)
RUNNER = st.sampled_from([f"{instance_id}-{rank}" for instance_id in INSTANCES for rank in (0, 1)])
STATUS = st.sampled_from([make_status(name.removeprefix("Runner")) for name in TRANSITIONS])
PLACED_INSTANCE = st.builds(
    make_instance,
    INSTANCE,
    st.sampled_from([("a",), ("a", "b"), ("b", "c")]),
    st.sampled_from([make_card(model_id) for model_id in MODELS]),
)
FACTS = st.builds(make_node_facts, NODE, memory_bytes=st.sampled_from([1 << 30, 1 << 33]))
PROGRESS = st.builds(
    make_download, NODE, st.sampled_from(MODELS), st.sampled_from(["Pending", "Ongoing", "Completed", "Failed"])
)
TASK = st.builds(make_task, st.sampled_from(TASKS), INSTANCE, st.sampled_from(TaskStatus))
EDGE = st.builds(Edge, source=NODE, sink=NODE, address=st.sampled_from(["x:1", "y:1"]))
_PLACEMENT_IDS = st.lists(INSTANCE, max_size=2, unique=True).map(tuple)
DECLARATION = st.builds(make_declaration, st.sampled_from(MODELS), _PLACEMENT_IDS)
EVENTS = st.one_of(
    st.builds(ModelsDeclared, declarations=st.tuples(DECLARATION), obsolete_ids=_PLACEMENT_IDS),
    st.builds(
        RevisionFailed,
        model_id=st.sampled_from(MODELS),
        numbers=st.just((1,)),
        error_message=st.just("failed"),
        groups=st.just(()),
    ),
    st.builds(RolloutUpdated, model_id=st.sampled_from(MODELS), wanted_ids=_PLACEMENT_IDS, obsolete_ids=_PLACEMENT_IDS),
    st.builds(InstanceCreated, instance=PLACED_INSTANCE),
    st.builds(InstanceDeleted, instance_id=INSTANCE, reason=st.sampled_from(DeleteReason)),
    st.builds(InstancesYielding, instance_ids=st.lists(INSTANCE, max_size=2).map(tuple)),
    st.builds(InstanceTerminating, instance_id=INSTANCE),
    st.builds(KeepAliveChanged, instance_id=INSTANCE, keep_alive_seconds=st.sampled_from([None, 60])),
    st.builds(
        TuningSaved,
        tuning=st.builds(Tuning, model_id=st.sampled_from(MODELS), engine=st.just("mlx"), node_ids=st.tuples(NODE)),
    ),
    st.builds(RunnerStatusUpdated, runner_id=RUNNER, runner_status=STATUS, attempt=st.none() | st.integers(0, 3)),
    TASK.map(lambda task: TaskCreated(task_id=task.task_id, task=task)),
    st.builds(
        TaskStatusUpdated,
        task_id=st.sampled_from(TASKS),
        task_status=st.sampled_from(TaskStatus),
        tokens=st.none() | st.integers(0, 9),
    ),
    st.builds(TaskDeleted, task_id=st.sampled_from(TASKS)),
    st.builds(NodeDownloadProgress, download_progress=PROGRESS),
    st.builds(
        NodeJoined, node_id=NODE, facts=FACTS, incarnation=st.integers(0, 3), roster=st.sampled_from([{}, {"a": 7}])
    ),
    st.builds(NodeGatheredInfo, node_id=NODE, facts=FACTS),
    st.builds(NodeTimedOut, node_id=NODE),
    st.builds(NodeCordoned, node_id=NODE, ends_after_seconds=st.sampled_from([None, 30.0])),
    st.builds(NodeUncordoned, node_id=NODE, generation=st.sampled_from([0, 2])),
    st.builds(TopologyEdgeCreated, edge=EDGE),
    st.builds(TopologyEdgeDeleted, edge=EDGE),
    st.builds(TermStarted, master=NODE, cluster_id=st.just("c-1")),
    st.builds(VotersChanged, voters=st.just(("a",))),
    st.builds(SuccessorNamed, node_id=NODE),
    st.builds(MajorityRequired),
)
STEPS = st.tuples(EVENTS, st.sampled_from([0.0, 1.0, 70.0]), st.sampled_from([None, None, "c1", "c2"]))
LOGS = st.lists(STEPS, max_size=25).map(
    lambda steps: [
        make_record(event, index, seconds=index * wait, command_id=command_id)
        for index, (event, wait, command_id) in enumerate(steps)
    ]
)
