"""A loop that began with release 0.7 keeps the names that its rescue has."""

from types import SimpleNamespace

from torch.utils.data import DataLoader

import rdzv
from rdzv.rescue.observer import reach
from rdzv.rescue.worker.saved_step import SavedStep
from tests.rescue.unit.worker.loop_job import Samples, Script


class Counting(Samples):
    count = 0

    def __getitem__(self, index):
        self.count += 1
        return super().__getitem__(index) * self.count


def train(script):
    script.data = SimpleNamespace(ds_train=Counting())
    for _ in rdzv.epochs(script.state, range(3)):
        loader = DataLoader(script.data.ds_train, 2)
        for _, batch in rdzv.batches(script.state, loader):
            script.learn(batch)


def test_a_data_set_that_only_the_loader_of_an_epoch_has_reached_is_restored(job, monkeypatch, caplog):
    present_rule = reach._rule_of

    def older_rule(kind):
        slots, counts = present_rule(kind)
        return slots, lambda name, value: name != "ds_train" and counts(name, value)

    with monkeypatch.context() as patch:
        patch.setattr(reach, "_rule_of", older_rule)
        patch.setitem(SavedStep.__init__.__kwdefaults__, "version", 4)
        job.fail(train, Script(("backward", 8)))
    job.resume(train, ("backward", 10), later=[("backward", 14)])
    assert "not carried" not in caplog.text
