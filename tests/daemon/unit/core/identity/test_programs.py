"""A round runs one program (One script, Same arguments, Own success)."""

import pytest
from msgspec.structs import replace

from rendezvousd.common.model import Outcome
from rendezvousd.common.program import Program
from rendezvousd.core.assignment import link
from rendezvousd.core.identity import programs
from rendezvousd.core.membership.command import Command
from rendezvousd.core.status.explain import explain_spare
from rendezvousd.core.work import Work
from tests.support.job_sim import JobSim

pytestmark = pytest.mark.smoke


def join(sim, names, content="v1", arguments="lr=1", name="train.py", submission="", role="", **program):
    command = Command(script=name, arguments=arguments)
    nodes = sim.start(*names, command=command, submission=submission, exclusive=False, role=role)
    for node in nodes:
        found = Program(**{"name": name, "content": content, "first_content": content, "folder": "/a", **program})
        node.work = Work(program=found, has_link=True)
        node.paths = node.name.encode()
        sim.report(node)
    settle(sim)
    return nodes


def change(node, **program):
    node.work = replace(node.work, program=replace(node.work.program, **program))


def settle(sim, seconds=0.0):
    """Let time pass. Each member keeps what its round says of the arguments, as a launcher does."""
    sim.exchange()
    for _ in range(10 * bool(seconds)):
        sim.wait(seconds / 10)
        sim.exchange(3)
    for node in sim.connected():
        if sim.job.running is not None and node.uid in sim.job.running.index:
            change(node, is_agreed=node.spec.role in sim.job.running.alike_roles)
    sim.exchange(1)


def test_two_versions_form_no_round_until_one_is_replaced():
    sim = JobSim("2")
    join(sim, "a")
    (b,) = join(sim, "b", "v2")
    settle(sim, 60)
    assert sim.job.round is None
    assert "b waits outside with another train.py than a: copy the script, or give" in sim.explanation
    change(b, content="v1")
    settle(sim)
    assert (sim.roster(), sim.round.scripts) == (["a", "b"], ("v1",))


def test_the_join_timeout_names_the_script():
    sim = JobSim("2")
    join(sim, "a")
    join(sim, "b", "v2")
    settle(sim, 601)
    assert "another train.py" in sim.ending.cause.text


def test_an_odd_first_node_keeps_no_others_from_their_round():
    sim = JobSim("2")
    join(sim, "a", "old")
    join(sim, "bc")
    assert sim.roster() == ["b", "c"]


@pytest.mark.parametrize("other", [{"name": "evaluate.py"}, {"role": "actor"}, {"is_free": True}, {"content": ""}])
def test_these_nodes_may_have_another_script(other):
    sim = JobSim("2")
    join(sim, "a")
    join(sim, "b", **{"content": "v2", **other})
    assert sorted(sim.roster()) == ["a", "b"]


def test_later_nodes_with_another_script_break_no_round_and_take_no_seat():
    sim = JobSim("1:4")
    a, b = join(sim, "ab")
    settle(sim, 5)
    c, *_ = join(sim, "cde", "v2")
    settle(sim, 40)
    assert (sim.round.number, programs.are_compared(sim.job)) == (1, True)
    assert "c, d, e wait outside with another train.py than a, b" in explain_spare(
        sim.job, sim.now, node=sim.job.nodes[c.uid]
    )
    sim.kill(b)
    settle(sim, 2)
    assert sim.roster() == ["a"]
    change(a, content="v2")  # its file server has shown the edit
    settle(sim, 40)
    assert sorted(sim.roster()) == ["a", "c", "d", "e"]


def test_an_edit_takes_effect_at_the_next_restart_and_a_stale_member_delays_nothing():
    sim = JobSim("2:3")
    a, b, c = join(sim, "abc")
    sim.restart()
    for node in (a, b):
        change(node, content="v2")
    settle(sim)
    assert (sim.roster(), sim.round.scripts) == (["a", "b"], ("v2",))
    change(c, content="v2")
    settle(sim, 40)
    assert sim.roster() == ["a", "b", "c"]


def test_a_node_with_other_arguments_is_refused_also_after_the_job_has_shrunk():
    sim = JobSim("1:2")
    _, b = join(sim, "ab")
    sim.kill(b)
    settle(sim, 2)
    assert sim.roster() == ["a"]
    (new,) = join(sim, "b", arguments="lr=2")
    assert (new.outcome.exit_code, sim.job.watermark.restarts_used) == (2, 0)
    assert new.outcome.reason.startswith("this node has other arguments than a; ")
    (other,) = join(sim, "b", name="other.py")
    assert other.outcome.reason.startswith("this node has another script than a; ")


@pytest.mark.parametrize(
    ("members", "later"),
    [
        ({}, {"is_pod": True}),
        ({}, {"is_free": True}),
        ({}, {"role": "actor"}),
        ({}, {"arguments": ""}),
        ({"lineage": "x"}, {"lineage": "x"}),
        ({"submission": "7"}, {"submission": "7"}),
    ],
)
def test_these_nodes_may_have_other_arguments(members, later):
    sim = JobSim("2:3")
    join(sim, "ab", **members)
    settle(sim, 5)
    join(sim, "c", **{"arguments": "lr=2", **later})
    settle(sim, 40)
    assert sim.roster() == ["a", "b", "c"]


def test_arguments_are_free_if_they_differ_from_the_first_round_on_or_it_has_one_node():
    for first in (["x", "y"], ["x", "x", "y"], ["x"]):
        sim = JobSim(f"{len(first)}:4")
        for name, arguments in zip("abc", first, strict=False):
            join(sim, name, arguments=arguments)
        settle(sim, 5)
        join(sim, "d", arguments="z")
        settle(sim, 40)
        assert sim.roster()[-1] == "d"


def test_arguments_are_free_when_no_member_is_left():
    sim = JobSim("2")
    members = join(sim, "ab")
    (spare,) = join(sim, "c", arguments="lr=2", is_pod=True)
    for node in members:
        sim.kill(node)
    (new,) = join(sim, "d", arguments="lr=2")
    settle(sim, 40)
    assert (spare.outcome, new.outcome, sim.roster()) == (None, None, ["c", "d"])


@pytest.mark.parametrize(
    ("spare", "refusal"),
    [
        ({}, ""),
        ({"content": "v2"}, "with this content"),
        ({"folder": "/b"}, "in this working directory"),
        ({"folder": "/b", "submission": "8"}, "in this working directory"),
        ({"folder": "/b", "content": "v2", "submission": "7"}, ""),
        ({"folder": "/b", "arguments": "lr=2", "is_free": True}, ""),
        ({"arguments": "lr=2"}, "with these arguments"),
    ],
)
def test_a_spare_gets_only_a_success_of_its_own_program(spare, refusal):
    sim = JobSim("1")
    (member,) = join(sim, "a", submission="7")
    (node,) = join(sim, "b", **spare)
    change(member, content=node.work.program.content)  # an edit on a shared disk, which no worker has run
    member.finish()
    sim.exchange()
    assert sim.ending.outcome is Outcome.SUCCEEDED
    assert node.outcome.exit_code == (2 if refusal else 0)
    assert not refusal or refusal in node.outcome.reason


def test_a_round_has_a_link_only_if_all_of_its_several_members_take_part():
    sim = JobSim("1:2")
    join(sim, "a")
    settle(sim, 5)
    assert (sim.roster(), link(sim.job)) == (["a"], b"")
    (b,) = join(sim, "b")
    settle(sim, 40)
    assert link(sim.job) == b"a"
    b.work = None
    sim.report(b)
    assert link(sim.job) == b""


def test_one_script_may_have_two_first_lines():
    sim = JobSim("2")
    join(sim, "a", "with one path", body="same")
    join(sim, "b", "with another", body="same")
    assert sim.roster() == ["a", "b"]


def replace_b(sim, **command):
    (late,) = sim.start("c", command=Command(script="train.py", arguments="late", **command), exclusive=False)
    late.work = Work(program=Program(name="train.py", content="v1"))
    sim.report(late)
    return late.uid in sim.job.nodes


def test_same_arguments_a_refusal_names_the_argument_and_a_time_of_start_is_none():
    sim = JobSim("2")
    for node in join(sim, "ab"):
        node.command = replace(node.command, words=": --lr:1 --lr:2", timeless="same")
    settle(sim)
    assert not replace_b(sim, words=": --lr:1 --lr:3", timeless="other")
    assert sim.job.diagnosis.alerts[-1].text.endswith("other arguments than a, b; argument 2 differs first (--lr)")
    assert replace_b(sim, timeless="same")


@pytest.mark.parametrize(
    ("variables", "named"),
    [(". LR=1 SHARD=3 ", ""), (". LR=5 SHARD=3 ", "LR"), (". SHARD=3 ", "LR"), (". LR=1 NEW=1 ", "NEW"), ("", "")],
)
def test_a_replacement_with_another_value_of_a_shared_variable_raises_an_alert(variables, named):
    sim = JobSim("2")
    join(sim, "a", variables=". LR=1 SHARD=1 ")
    (b,) = join(sim, "b", variables=". LR=1 SHARD=2 ")
    sim.kill(b)
    join(sim, "c", variables=variables)
    assert sim.roster() == ["a", "c"]
    wanted = [f"node c has another value of {named} than the members of the last round"] if named else []
    assert [alert.text for alert in sim.job.diagnosis.alerts] == wanted
