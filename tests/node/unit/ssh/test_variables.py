"""Which variables the hosts get."""

import pytest

from rdzv.node.cli.variables import combine, for_other_user, missing, named_in, select, summary


def test_all_travel_except_those_of_a_host_a_login_and_a_scheduler():
    usual = (
        "HF_HOME",
        "WANDB_MODE",
        "PYTORCH_CUDA_ALLOC_CONF",
        "TOKENIZERS_PARALLELISM",
        "MAX_TOKENS",
        "HF_TOKEN_PATH",
    )
    listed = ("NCCL_IB_PKEY", "TORCHINDUCTOR_CACHE_KEY_TAG", "PYTHONPATH", "PYTHON_EXEC")
    others = (
        "HOME",
        "SSH_AUTH_SOCK",
        "SLURM_JOB_ID",
        "RANK",
        "PET_NNODES",
        "RENDEZVOUSD_TOKEN",
        "CUDA_VISIBLE_DEVICES",
    )
    found = select(dict.fromkeys((*usual, *listed, *others), "1"), [])
    assert (tuple(found.offered), tuple(found.imposed), found.left) == (usual, listed, ("CUDA_VISIBLE_DEVICES",))


@pytest.mark.parametrize("name", ["HF_TOKEN", "WANDB_API_KEY", "PGPASSWORD", "WEBHOOK_URL", "https_proxy"])
def test_a_secret_travels_only_if_it_is_named(name):
    environ = {name: "http://me:word@proxy" if "proxy" in name else "word"}
    found = select(environ, [])
    assert (found.offered, found.imposed, found.left) == ({}, {}, (name,))
    assert select(environ, [f"{name[:3]}*", "UNSET_*"]).imposed == environ


def test_a_login_keeps_its_values_and_search_paths_are_joined():
    login = {"PATH": "/usr/bin:/bin", "HF_HOME": "/local", "NCCL_DEBUG": "WARN", "LANG": "C", "PET_NNODES": "9"}
    offered = {"PATH": "/venv:/bin", "HF_HOME": "/shared", "LANG": "C", "NEW": "1", "TMPDIR": "/only/here"}
    environ, kept = combine(login, {"NCCL_DEBUG": "INFO"}, offered)
    assert environ == {
        "PATH": "/venv:/bin:/usr/bin",
        "HF_HOME": "/local",
        "NCCL_DEBUG": "INFO",
        "LANG": "C",
        "NEW": "1",
    }
    assert summary(["HF_TOKEN"], kept).startswith(
        "the hosts do not get HF_TOKEN; hosts keep their own HF_HOME, TMPDIR;"
    )


def test_a_window_belongs_to_the_login_only_inside_screen():
    assert select({"WINDOW": "512"}, []).offered == {"WINDOW": "512"}
    assert select({"WINDOW": "0", "STY": "1.pts-0"}, []).offered == {}


def lacking(command, login, source=None):
    found = select(command, [])
    environ, _ = combine(login, found.imposed, found.offered)
    source = " ".join(f"os.environ['{name}']" for name in command) if source is None else source
    return missing(found, named_in([source], found.settings, environ))


def test_a_host_must_have_the_settings_that_the_script_names():
    command = {"LABEL_KEY": "fine", "EOS_TOKEN": "</s>", "SECOND_PASS": "1", "DATA_DIR": "new", "SEED": "1"}
    assert lacking(command, {"DATA_DIR": "old", "SEED": "1"}) == ["DATA_DIR", "EOS_TOKEN", "LABEL_KEY", "SECOND_PASS"]
    assert lacking(command, {"LABEL_KEY": "fine"}, "DATA_DIR = f('LABEL_KEY')") == []
    assert lacking(command, {}, 'train --key "${LABEL_KEY}" $EOS_TOKEN') == ["EOS_TOKEN", "LABEL_KEY"]


@pytest.mark.parametrize(
    "name",
    [
        "HOME",
        "SLURM_JOB_ID",
        "RANK",
        "CUDA_VISIBLE_DEVICES",
        "PATH",
        "TMPDIR",
        "LANG",
        "HF_TOKEN",
        "WANDB_API_KEY",
        "GITHUB_TOKEN",
        "DB_PASS",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_ACCESS_KEY_ID",
        "NCCL_SOCKET_IFNAME",
        "NCCL_DEBUG",
    ],
)
def test_these_variables_never_keep_a_job_from_starting(name):
    assert lacking({name: "mine"}, {name: "its own"}) == lacking({name: "mine"}, {}) == []


@pytest.mark.parametrize(
    "value",
    [
        "hf_" + "aB3" * 11,
        "sk-" + "x9" * 20,
        "https://hooks.slack.com/services/T0/B0/abc",
        "-----BEGIN OPENSSH PRIVATE KEY-----\nb3Blbn\n-----END OPENSSH PRIVATE KEY-----",
    ],
)
def test_a_value_in_the_form_of_a_secret_stays_behind_under_any_name(value):
    assert select({"PLAIN": value, "NCCL_X": value}, []).left == ("NCCL_X", "PLAIN")
    assert lacking({"PLAIN": value}, {}) == []
    assert select({"PLAIN": value}, ["PLAIN"]).imposed == {"PLAIN": value}


def test_a_folder_that_is_named_like_a_token_travels():
    assert select({"DATA": "/data/sk-experiments-2026"}, []).left == ()


def test_a_host_keeps_the_names_of_its_network_devices():
    command, login = {"NCCL_SOCKET_IFNAME": "wlan0", "NCCL_IB_HCA": "mlx5", "A": "1"}, {"NCCL_SOCKET_IFNAME": "eth0"}
    found = select(command, [])
    environ, _ = combine(login, found.imposed, for_other_user(found.offered))
    assert environ == {"NCCL_SOCKET_IFNAME": "eth0", "NCCL_IB_HCA": "mlx5"}
    assert combine(login, select(command, ["NCCL_*"]).imposed, {})[0]["NCCL_SOCKET_IFNAME"] == "wlan0"


def test_a_setting_that_only_looks_like_a_secret_is_not_left_behind_in_silence():
    assert lacking({"PROMPT": "Basic Arithmetic", "RUN": "hf_classification"}, {}) == ["PROMPT", "RUN"]
