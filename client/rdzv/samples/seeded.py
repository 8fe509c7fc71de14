from rdzv.api.samples.seeded import SeededDataset

__all__ = ["SeededDataset"]
