"""What a file for `exo apply` may say, and what goes first where there is no room for both."""

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from tests.support.fake_rpc_server import result


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("x = ", "is no TOML"),
        ("", "it names no models"),
        ("[model.a]", "'model' is no table of models"),
        ("models = 3", "'models' is no table"),
        ("[models]\na = 3", "'a' has to be a table"),
        ("[models.a]\nreplica = 3", "a: there is no 'replica', but replicas, keep-alive, nodes"),
        ("[models.a]\nreplicas = true", "a: replicas has to be a number"),
        ("[models.a]\nreplicas = -1", "from 0 to 1000"),
        ("[models.a]\nkeep-alive = 'soon'", "a: keep-alive is neither a time"),
        ("[models.a]\nnodes = 'a'", "a: nodes has to be a list"),
    ],
)
def test_a_file_that_makes_no_sense_is_12_and_nothing_is_asked(exo, text, says):
    for command in ("apply", "diff"):
        ended = exo(command, "-f", "-", stdin=text)
        assert (ended.code, ended.out) == (12, "")
        assert says in ended.err


def test_a_file_that_is_not_there_is_3(exo):
    assert exo("apply", "-f", "nowhere.toml").code == 3


def an_item(instance_id, model):
    return {"instance_id": instance_id, "model": model, "status": "ready", "keep_alive_seconds": None}


def test_one_model_under_two_names_is_refused(exo, node):
    node(instances=result({"items": []}), place=result({"item": {"model": "org/a", "fitting": []}}))
    ended = exo("apply", "-f", "-", stdin="[models.a]\n[models.'org/a']")
    assert ended.code == 12
    assert "a and org/a are the same model" in ended.err


def test_what_is_to_go_makes_room_where_there_is_none(exo, node):
    gone = []

    def place(params):
        if params.get("dry_run"):
            return {"item": {"model": "big", "fitting": []}}
        if not gone:
            raise InfeasibleError("no room", "exo models fit")
        return {"item": an_item("i-2", "big")}
        yield {}

    def delete(params):
        gone.append(params["instance_id"])
        return {"item": {}}
        yield {}

    node(
        instances=result({"items": [an_item("i-1", "old")]}),
        place=place,
        delete=delete,
        wait=result({"item": an_item("i-2", "big")}),
    )
    text = "[models.big]"
    assert exo("apply", "-f", "-", stdin=text).code == 9
    assert exo("apply", "--prune", "-f", "-", stdin=text).out == "deleted i-1 old\ncreated i-2 big\n"
