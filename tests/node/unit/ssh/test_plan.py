"""What each host gets from the command line."""

import shlex

import pytest

from rdzv.node.cli.arguments import UsageError, read
from rdzv.node.cli.options import parse
from rdzv.node.ssh.link import ssh_command
from rdzv.node.ssh.plan import make_plan
from rdzv.node.ssh.protocol import BOOT


def plan(*argv, **environ):
    return make_plan(read(argv, environ), environ)


def launchers(*argv, **environ):
    return [parse(["--rdzv-endpoint=head", *node.argv], {}) for node in plan(*argv, **environ).nodes]


def test_each_launcher_has_the_options_and_the_name_of_its_host():
    words = ("--hosts=me@a", "--hosts", "b", "--max_restarts", "3", "-t", "3", __file__, "--hosts=c", "x y")
    found = launchers(*words, PET_ROLE="r", PET_NO_PYTHON="0")
    assert [it.node_name for it in found] == ["a", "b"]
    for it in found:
        assert (it.min_nodes, it.max_nodes, it.max_restarts, it.tee, it.role) == (2, 2, 3, "3", "r")
        assert (it.no_python, it.host_daemon, it.training_script_args) == (False, "never", ("--hosts=c", "x y"))


def test_two_users_of_one_host_are_two_nodes():
    assert [it.name for it in plan("--hosts=x@a,y@a,z@b", "s.py").nodes] == ["x@a", "y@a", "b"]


def test_slots_are_workers_unless_the_option_is_given(tmp_path):
    (tmp_path / "hosts").write_bytes("a slots=2\r\nb slots=3\r\n".encode("utf-16"))
    option = f"--hostfile={tmp_path}/hosts"
    assert [it.nproc_per_node for it in launchers(option, __file__)] == [2, 3]
    assert [it.nproc_per_node for it in launchers(option, "--nproc-per-node=2", __file__)] == [2, 2]
    assert "slots of the host file have no effect" in plan(option, "--nproc-per-node=2", __file__).warnings[0]


def test_the_self_test_has_no_script():
    assert [it.self_test for it in launchers("--hosts=a", "--self-test")] == [True]


def test_only_some_variables_are_passed_on():
    passed = dict.fromkeys(("NCCL_DEBUG", "GLOO_X", "TORCH_X", "TORCHINDUCTOR_X", "PYTHONPATH", "A", "B", "C"), "1")
    found = plan("--hosts=a", "--env=A,B", "--env=C", "s.py", **passed, HOME="/h", CUDA_VISIBLE_DEVICES="0")
    assert found.variables == passed
    assert found.warnings == ("the hosts do not get CUDA_VISIBLE_DEVICES, unless you give --env=CUDA_VISIBLE_DEVICES",)


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("--hosts=a --hostfile=f", "exclude each other"),
        ("--hostfile=/no/such", "--hostfile=/no/such: No such file"),
        ("--hosts=-a", "begins with -"),
        ("--env=A", "--env is for --hosts"),
        ("--hosts=a --env=A", "--env=A: this variable is not set"),
        ("--hosts=a --env=A=secret", "^--env takes names, .*: export A instead$"),
        ("--hosts=a,b --nnodes=3", r"more nodes than hosts \(2\)"),
        ("--hosts=a --rdzv-endpoint=b", "--rdzv-endpoint cannot be given with --hosts"),
        ("--hosts=a --node-rank=0", "--node-rank cannot be given"),
        ("--hosts=a --rdzv-conf=is_host=1", "is_host cannot be given"),
        ("--hosts=a --wrap", "--wrap cannot be given"),
        ("--hosts=a --max-restarts=x", "--max-restarts=x"),
    ],
)
def test_a_mistake_is_refused_before_any_login(options, why):
    with pytest.raises(UsageError, match=why):
        plan(*options.split(), "s.py")


def test_ssh_gets_a_fixed_command_and_checks_host_keys_as_configured():
    *options, dashes, host, command = ssh_command("me@a", 600)
    assert (dashes, host, shlex.split(command)[2:]) == ("--", "me@a", ["-c", BOOT])
    assert not set(BOOT) & set("'!\\\n")  # csh and fish interpret these between single quotes too
    assert not [word for word in options if "host" in word.lower()]
