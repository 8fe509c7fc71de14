"""Which variables the hosts get."""

import pytest

from rdzv.node.ssh.variables import combine, select, summary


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
