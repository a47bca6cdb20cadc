"""`exo apply` and `exo diff`: what a file says is there in the end, and the same file again changes nothing."""

import pytest

TWO = '[models.one]\nkeep-alive = "10m"\n[models."org/two"]\nreplicas = 2\ncontext = 512\n'


@pytest.fixture(scope="module")
def home(new_home, script):
    made = new_home()
    made.start(engine=script('repeat 3 token "w{n} "'))
    return made


def told(ended):
    return [tuple(line.split()[::2]) for line in ended.out.splitlines()]


@pytest.mark.long
def test_what_a_file_says_is_there_in_the_end(home):
    other = home.exo("place", "other").ok().out.strip()
    listed = home.exo("diff", "-f", "-", "-o", "json", stdin=TWO).failed(10).items
    assert [(each["action"], each["model"]) for each in listed] == [
        ("created", "one"), ("created", "org/two"), ("created", "org/two")
    ]  # fmt: skip
    assert told(home.exo("apply", "-f", "-", stdin=TWO).ok()) == [
        ("created", "one"), ("created", "org/two"), ("created", "org/two")
    ]  # fmt: skip
    again = home.exo("apply", "-f", "-", stdin=TWO).ok()
    assert {action for action, _ in told(again)} == {"unchanged"}
    assert home.exo("diff", "-f", "-", stdin=TWO).ok().out.split() == ["ACTION", "INSTANCE", "MODEL", "WHY"]

    less = TWO.replace("10m", "forever").replace("= 2", "= 1")
    assert told(home.exo("apply", "-f", "-", stdin=less).ok()) == [
        ("changed", "one"), ("unchanged", "org/two"), ("deleted", "org/two")
    ]  # fmt: skip
    anew = "[models.one]\n[models.'org/two']\ncontext = 1024\n"
    assert told(home.exo("apply", "-f", "-", stdin=anew).ok()) == [
        ("unchanged", "one"), ("created", "org/two"), ("deleted", "org/two")
    ]  # fmt: skip
    assert home.exo("diff", "--prune", "-f", "-", "-o", "name", stdin=anew).failed(10).out == f"instance/{other}\n"
    gone = told(home.exo("apply", "--prune", "-f", "-", stdin="[models]").ok())
    assert sorted(gone) == [("deleted", "one"), ("deleted", "org/two"), ("deleted", "other")]
    assert home.exo("runners", "-o", "json").ok().items == []
