# stale_runner of 'runner-8ca8181166d22876', cut down to what it takes. Fails for as long as the fault is there.

import json

from exo_cli.engine.core.experiments import Recorded
from exo_cli.engine.core.history import Placed
from exo_cli.engine.core.state import load
from exo_cli.engine.replaying.trials import EVENT, at_of

BASE = json.loads('{"index": -1, "term": 0, "cluster_id": "", "master": "", "voters": [], "nodes": {}, "edges": {}, "instances": {}, "past_instances": {}, "failures": {}, "runners": {}, "tasks": {}, "downloads": {}, "outcomes": {}, "used_at": {}, "endings": {}, "cordons": {}, "successor": "", "is_strict": false}')
EVENTS = [
    (None, '{"type":"RunnerStatusUpdated","runner_id":"runner-8ca8181166d22876","runner_status":{"type":"RunnerShutdown"}}'),
    (None, '{"type":"RunnerStatusUpdated","runner_id":"runner-8ca8181166d22876","runner_status":{"type":"RunnerIdle"}}'),
]


def test_no_stale_runner():
    placed = [
        Placed(index, EVENT.validate_json(event), at_of(at))
        for index, (at, event) in enumerate(EVENTS, BASE["index"] + 1)
    ]
    found = Recorded(timed=False, base=load(BASE)).judge(placed).in_order()
    assert [(each.kind, each.id, each.why) for each in found] == []
