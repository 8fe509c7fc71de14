from rdzv.api.samples.order import MicroBatch, Order

__all__ = ["MicroBatch", "Order"]
