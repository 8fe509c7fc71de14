"""What each host gets from the command line."""

import shlex

import pytest

from rdzv.node.cli.arguments import UsageError, read
from rdzv.node.cli.options import parse
from rdzv.node.ssh.link import ssh_command
from rdzv.node.ssh.own_machine import stays_here
from rdzv.node.ssh.plan import make_plan
from rdzv.node.ssh.protocol import BEFORE_PYTHON, BOOT


def plan(*argv, **environ):
    return make_plan(read(argv, environ), environ)


def launchers(*argv, **environ):
    return [parse(["--rdzv-endpoint=head", *node.argv], node.imposed) for node in plan(*argv, **environ).nodes]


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
    (tmp_path / "hosts").write_bytes("a slots=2\r\nb slots=3\r\n".encode("utf-8-sig"))
    option = f"--hostfile={tmp_path}/hosts"
    assert [it.nproc_per_node for it in launchers(option, __file__)] == [2, 3]
    assert [it.nproc_per_node for it in launchers(option, "--nproc-per-node=2", __file__)] == [2, 2]
    assert "slots of the host file have no effect" in plan(option, "--nproc-per-node=2", __file__).warnings[0]


def test_the_self_test_has_no_script():
    assert [it.self_test for it in launchers("--hosts=a", "--self-test")] == [True]


def test_no_value_of_a_variable_is_on_a_command_line():
    environ = {"PET_ON_EVENT": "curl secret", "PET_RDZV_CONF": "join_timeout=77", "PET_NNODES": "1:77"}
    [node] = plan("--hosts=a", __file__, **environ).nodes
    assert not [word for word in node.argv[:-1] if "secret" in word or "77" in word]
    [found] = launchers("--hosts=a", __file__, **environ)
    assert (found.on_event, found.rdzv_conf.join_s, found.max_nodes) == ("curl secret", 77, 77)


def test_the_launchers_of_one_command_are_one_submission():
    one, other = launchers("--hosts=a,b", __file__)
    assert one.submission == other.submission != launchers("--hosts=a", __file__)[0].submission


def test_a_host_file_picks_gpus_and_files_of_other_tools_are_named(tmp_path):
    (tmp_path / "hosts").write_text("a gpus=2,3 type=A100\nb slots=1\n")
    (tmp_path / ".deepspeed_env").write_text("A=1")
    found = plan(f"--hostfile={tmp_path}/hosts", "s.py", HOME=str(tmp_path))
    assert [node.imposed.get("CUDA_VISIBLE_DEVICES") for node in found.nodes] == ["2,3", None]
    assert found.warnings == (
        "these keys of the host file have no effect: type=",
        f"{tmp_path}/.deepspeed_env is not read: export its variables instead",
    )


def test_with_an_endpoint_the_same_command_means_the_same_job():
    words = ("--hosts=a", "--rdzv-endpoint=head", "--rdzv-id=j", "s.py")
    found = plan(*words, RENDEZVOUSD_CLIENT_CA="/ca.pem")
    assert found.job == plan(*words).job != plan(*words, "--lr=2").job
    assert (found.daemons, found.nodes[0].imposed["RENDEZVOUSD_CLIENT_CA"]) == (("head:29400",), "/ca.pem")


@pytest.mark.parametrize(
    ("configuration", "is_here"),
    [("", True), ("port 2222", False), ("hostname far", False), ("user other", False), ("proxyjump gate", False)],
)
def test_the_own_machine_needs_ssh_only_if_the_configuration_leads_elsewhere(configuration, is_here):
    assert stays_here(f"user me\nhostname localhost\nport 22\n{configuration}", {"localhost"}, "me") is is_here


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
        ("--hosts=a --rdzv-endpoint=b", "needs a name: add --rdzv-id=NAME"),
        ("--hosts=a --rdzv-endpoint=b --rdzv-id=j --master-port=1", "runs no daemon if it has an endpoint"),
        ("--hosts=a --needs=judge", "give --rdzv-endpoint too"),
        ("--hosts=a --master-addr=a", "leave it out"),
        ("--hosts=a --include=a:0", "gpus=2,3 after a host"),
        ("--hosts=a --num_gpus 2", "write --nproc-per-node"),
        ("--hosts=a -np 2", "slots=N in a host file"),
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
    assert (dashes, host, shlex.split(command)[-2:]) == ("--", "me@a", ["-c", BOOT])
    assert {"ControlMaster=no", "ClearAllForwardings=yes"} <= set(options)
    assert not set(BOOT + BEFORE_PYTHON) & set("'!\\\n")  # csh and fish interpret these between single quotes too
    assert not [word for word in options if "host" in word.lower()]
