"""Which hosts start again, and how the command ends."""

import pytest

from rdzv.node.ssh.course import Again, again, exit_code, failure, problems, refusal_code
from rdzv.node.ssh.protocol import Notice


def test_hosts_return_after_a_signal_and_not_against_an_operator():
    assert [again(code) for code in (-9, 143, 129)] == [Again.SOON] * 3
    assert [again(code) for code in (91, 93)] == [Again.AFTER_REBOOT] * 2
    assert [again(code) for code in (0, 2, 92, 130)] == [Again.NEVER] * 4


@pytest.mark.parametrize(
    ("code", "errors", "kind", "text"),
    [
        (255, "IDENTIFICATION HAS CHANGED!\r\nHost key verification failed.\r\n", "unfit", "the host key has changed"),
        (255, "banner\nme@a: Permission denied (publickey).\r\n", "unfit", "the login is refused: me@a: Perm"),
        (126, "bash: /py: Permission denied\n", "unfit", "no Python at /py"),
        (1, "ModuleNotFoundError: No module named 'rdzv'\n", "unfit", "rendezvousd is not installed for /py"),
        (255, "ssh: Could not resolve hostname a\r\n", "cut off", "ssh: Could not resolve hostname a"),
        (-9, "", "cut off", "the connection has ended"),
    ],
)
def test_the_end_of_a_link_is_explained(code, errors, kind, text):
    found = failure(code, errors, "/py")
    assert (found.kind, found.text[: len(text)]) == (kind, text)


def test_hosts_with_one_problem_share_a_line_and_a_network_fault_is_worth_another_run():
    unfit, down = Notice("unfit", "no script"), Notice("cut off", "down")
    verdicts = {"a": unfit, "b": Notice("ready", "10.0.0.1"), "c": unfit, "d": down}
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
        (None, [143, 93], 15, 93),
        (None, [2, 143], 0, 2),
        (None, [0, 0], 0, 0),
        (None, [-9], 0, 91),
        (None, [], 0, 91),
    ],
)
def test_the_exit_code_is_that_of_the_job(of_job, of_launchers, signalled, code):
    assert exit_code(of_job, of_launchers, signalled) == code
