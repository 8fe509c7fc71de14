"""What the releases have stored is read without a daemon or a job: names in pickles, records and token files."""

import json
import pickle

import pytest

import rdzv
from rdzv.rescue.observer import former_names
from rendezvousd.backends import migrations
from rendezvousd.common.token_lines import parse
from tests.releases import HERE, RELEASES, etcd_keys

pytestmark = pytest.mark.smoke


@pytest.mark.parametrize(
    ("module", "names"),
    [
        ("worker", "Round"),
        ("samples.sampler", "StepSampler SampledStep _Plan"),
        ("samples.draws", "LoaderDraws _Collate"),
        ("samples.order", "Order MicroBatch"),
        ("samples.seeded", "SeededDataset"),
    ],
)
def test_a_pickle_finds_its_class_in_a_former_module(module, names):
    for name in names.split():
        found = pickle.loads(f"crdzv.{module}\n{name}\n.".encode())
        assert (found.__module__, found.__name__) == (f"rdzv.api.{module}", name)


def test_a_snapshot_finds_a_module_by_its_former_name():
    assert former_names.loaded("rdzv.observer.former_names") is former_names
    assert former_names.loaded("rdzv") is rdzv
    assert former_names.loaded("rdzv.observer.nothing") is former_names.loaded("nothing") is None


def test_a_part_that_was_cut_into_pieces_is_translated():
    head = etcd_keys("0.1")[b"/rendezvousd/jobs/running/head"].partition(b"\n")[2]
    nodes = b'[["u","a",0,2,"",null,"",1.0,null,["r",1,"fenced",2],false,0,false]]'
    pieces = {f"nodes/0+{number}": nodes[number : number + 1] for number in range(len(nodes))}
    [node] = json.loads(migrations.job_record(head, dict(sorted(pieces.items())))[1]["nodes/0"])
    assert node["worker_group"] == {"round_uid": "r", "round": 1, "phase": "lease expired", "alive": 2}


@pytest.mark.parametrize("version", RELEASES[1:])
def test_the_token_file_of_a_release_is_read(version):
    text = (HERE / version / "tokens").read_text()
    found = [f"{it.name}:{','.join(sorted(it.roles))}:{it.jobs}:{it.secret}" for it in parse(text)]
    assert found == [line for line in text.splitlines() if not line.startswith("#")]
