"""Which hosts start again, and how the command ends."""

import pytest
from msgspec.structs import replace

from rdzv.node.ssh import course
from rdzv.node.ssh.course import (
    Again,
    Begin,
    CommandEnd,
    CommandState,
    JobSighting,
    exit_code,
    failure,
    problems,
    refusal_code,
)
from rdzv.node.ssh.protocol import CommandJob, Fitness, HostFacts, LauncherEnd, Running

JOB = CommandJob(run_id="j", key="j", place="head:29400", script="/train.py", digest="1")
OTHER = CommandJob(run_id="j", key="j", place="head:29400", script="/train.py", digest="2")
LIVE = JobSighting(tag="t", nodes=frozenset("a"))


def again(code, **facts):
    return course.again(LauncherEnd(job=JOB, code=code, **facts))


def runs(job):
    return HostFacts(running=Running(job=job, node_name="a", pid=1))


def ended(code, job=JOB, **facts):
    return HostFacts(
        ended=LauncherEnd(job=job, code=code, **{"program": "p", **facts}), ended_ago_s=50, program="p", script="s"
    )


def test_hosts_return_after_a_signal_and_not_against_an_operator():
    assert [again(code) for code in (-9, 143, 129)] == [Again.SOON] * 3
    assert [again(code) for code in (91, 93)] == [Again.WHEN_GIVEN_BACK] * 2
    assert [again(code) for code in (0, 2, 92, 130)] == [Again.NEVER] * 4
    assert again(93, is_shutdown=True) is Again.SOON


def test_a_later_command_leaves_out_drained_removed_and_bad_hosts_of_this_job():
    assert all(course.stays_out(host, 60) for host in (ended(93), ended(92), ended(91, is_bad_host=True)))
    assert not any(
        course.stays_out(host, 60) for host in (HostFacts(), ended(91), ended(-9), ended(93, is_shutdown=True))
    )
    assert not course.stays_out(ended(93), 40)


@pytest.mark.parametrize(
    ("hosts", "sight", "begin"),
    [
        ([HostFacts()], JobSighting(), Begin.START),
        ([runs(JOB), HostFacts()], JobSighting(), Begin.FOLLOW),
        ([HostFacts()], LIVE, Begin.FOLLOW),
        ([runs(OTHER)], LIVE, Begin.OTHER_RUNS),
        ([HostFacts()], JobSighting(tag="t", nodes=frozenset("a"), runs_another=True), Begin.OTHER_RUNS),
        ([ended(0, is_outcome=True), ended(93)], JobSighting(), Begin.SUCCEEDED),
        ([HostFacts()], JobSighting(tag="t", has_ended=True, has_succeeded=True), Begin.UNKNOWN_SUCCEEDED),
        ([ended(0, is_outcome=True, program="")], JobSighting(), Begin.UNKNOWN_SUCCEEDED),
        ([ended(0, is_outcome=True), ended(0, is_outcome=True, was_collected=True)], JobSighting(), Begin.COLLECTED),
        ([ended(0, is_outcome=True), ended(0, is_outcome=True, program="old")], JobSighting(), Begin.OTHER_SUCCEEDED),
        ([ended(0, is_outcome=True), ended(1, is_outcome=True)], JobSighting(), Begin.START),
        ([ended(0, OTHER, is_outcome=True)], JobSighting(), Begin.OTHER_SUCCEEDED),
        ([ended(1, is_outcome=True)], JobSighting(tag="t", has_ended=True), Begin.START),
    ],
)
def test_a_command_starts_follows_or_refuses(hosts, sight, begin):
    assert course.begin(JOB, hosts, sight) is begin


def test_a_script_that_is_edited_only_on_the_commands_machine_has_not_succeeded():
    hosts = [ended(0, is_outcome=True)]
    assert course.begin(JOB, hosts, JobSighting(), "s") is Begin.SUCCEEDED
    assert course.begin(JOB, hosts, JobSighting(), "edited") is Begin.OTHER_SUCCEEDED


def test_of_two_commands_that_have_each_claimed_a_host_one_owns_the_job():
    def verdicts(claimed):
        found = {name: Fitness("ready", host=HostFacts(boot="b", has_claim=name == claimed)) for name in "cb"}
        return {**found, "a": Fitness("cut off")}

    assert [course.is_owner(verdicts(name)) for name in "bc"] == [True, False]


@pytest.mark.parametrize(
    ("job", "folder", "is_named", "is_twin"),
    [
        (replace(JOB, run_id="ssh-1"), "/work", False, True),
        (JOB, "/work", True, True),
        (replace(JOB, run_id="other"), "/work", True, False),
        (OTHER, "/work", False, False),
        (JOB, "/elsewhere", False, False),
    ],
)
def test_which_earlier_launcher_is_in_the_way(job, folder, is_named, is_twin):
    earlier = Running(job=JOB, node_name="a", pid=1, folder="/work")
    assert course.is_twin(earlier, job, folder, is_named=is_named) is is_twin


@pytest.mark.parametrize(
    ("now", "end"),
    [
        (CommandState(running=1), None),
        (CommandState(running=1, is_over=True), None),
        (CommandState(expected=2, has_nodes=True, idle_s=99), None),
        (CommandState(expected=2, idle_s=9), None),
        (CommandState(expected=2, idle_s=11), CommandEnd.NONE_RETURNED),
        (CommandState(finishing=1, is_over=True), None),
        (CommandState(finishing=1, is_over=True, signals=1), CommandEnd.ALL_LEFT),
        (CommandState(), CommandEnd.ALL_LEFT),
        (CommandState(expected=2, is_over=True), CommandEnd.ALL_LEFT),
        (CommandState(running=1, silent=1, is_over=True), CommandEnd.SILENT),
        (CommandState(running=1, is_over=True, signals=3), CommandEnd.IMPATIENT),
        (CommandState(running=1, is_over=True, is_replaced=True), CommandEnd.REPLACED),
        (CommandState(running=1, is_detached=True), CommandEnd.DETACHED),
    ],
)
def test_when_the_command_is_over(now, end):
    assert course.end(now, 10) is end


def test_a_launcher_without_a_link_stays_while_the_daemon_answers():
    assert [course.why_to_leave(*it, 10) for it in (("answers", 0), ("is silent", 9))] == ["", ""]
    assert course.why_to_leave("refuses", 0, 10) == "its command has ended"
    assert course.why_to_leave("is silent", 10, 10).endswith("silent for 10 s (join_timeout)")


@pytest.mark.parametrize(
    ("code", "errors", "kind", "text"),
    [
        (255, "IDENTIFICATION HAS CHANGED!\r\nHost key verification failed.\r\n", "unfit", "the host key has changed"),
        (255, "banner\nme@a: Permission denied (publickey).\r\n", "unfit", "the login is refused: me@a: Perm"),
        (126, "bash: /py: Permission denied\n", "unfit", "/py does not start: bash: /py: Permission denied"),
        (127, "py: libpython3.so: cannot open it\n", "unfit", "/py does not start: py: libpython3.so"),
        (255, "me@gate: Permission denied (publickey).\nConnection closed by UNKNOWN", "unfit", "the login is refused"),
        (1, "ModuleNotFoundError: No module named 'rdzv'\n", "unfit", "rendezvousd is not installed for /py"),
        (255, "ssh: Could not resolve hostname a\r\n", "cut off", "ssh: Could not resolve hostname a"),
        (-9, "", "cut off", "the connection has ended"),
    ],
)
def test_the_end_of_a_link_is_explained(code, errors, kind, text):
    found = failure(code, errors, "/py")
    assert (found.kind, found.text[: len(text)]) == (kind, text)


def test_hosts_with_one_problem_share_a_line_and_a_network_fault_is_worth_another_run():
    unfit, down = Fitness("unfit", "no script"), Fitness("cut off", "down")
    verdicts = {"a": unfit, "b": Fitness("ready", "10.0.0.1"), "c": unfit, "d": down}
    assert problems(verdicts) == ["a, c: no script", "d: down"]
    assert [refusal_code(list(verdicts.values()), least) for least in (2, 3)] == [91, 2]


@pytest.mark.parametrize(
    ("of_job", "of_launchers", "signalled", "code"),
    [
        (0, [-9, 93, 0], 0, 0),
        (3, [3, 3], 0, 3),
        (None, [130, 130], 2, 130),
        (1, [1, 130], 2, 130),
        (0, [0, 130], 2, 0),
        (None, [93, 130], 2, 130),
        (93, [93], 2, 130),
        (None, [143, 93], 15, 93),
        (None, [2, 143], 0, 2),
        (None, [0, 0], 0, 0),
        (None, [-9], 0, 91),
        (None, [], 0, 91),
    ],
)
def test_the_exit_code_is_that_of_the_job(of_job, of_launchers, signalled, code):
    assert exit_code(of_job, of_launchers, signalled) == code
