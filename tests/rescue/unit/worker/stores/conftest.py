from tests.rescue.unit.worker.stores.one_rank import launcher, rank  # noqa: F401
