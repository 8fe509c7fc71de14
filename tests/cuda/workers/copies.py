"""Copy tensors of several shapes into a slot, and print how much of them an `.item()` could have waited for."""

import ctypes

import torch

from rdzv.rescue.storage.core.label import Label, Name
from rdzv.rescue.storage.places.slots import Slot
from rdzv.rescue.worker.stores.slots import mapped
from rdzv.rescue.worker.stores.slots.copier import Copier
from rdzv.rescue.worker.stores.slots.image import Image
from rdzv.rescue.worker.stores.slots.parts import ShardTensors
from rdzv.rescue.worker.stores.slots.tail import Tail
from rendezvousd.common.memory_file import memory_file
from tests.cuda import kernels

kernels.install()
mapped.PIECE_BYTES = 1 << 20
tensors = [torch.randn(it, device="cuda") for it in ((), (7,), (2, 300_000), (500, 700))]
parts = ShardTensors(found={(str(at), ""): it for at, it in enumerate([*tensors, tensors[-1].t()])})
copier, slot, name = Copier(parts), Slot(memory_file("slot")), Name(generation=1, number=1, step=1, token="")
blank = Label(name=name, training="", ranks=(0,), world_size=1, is_portable=True)
copier.copy(copier.mark(), Tail(b""), slot, blank)
assert not ctypes.CDLL(None).stand_in_most_queued_bytes(), "the first copy is unpinned"
copier.prepare()
copier.slots.wait()
for tensor in tensors:
    tensor.neg_()
label = copier.copy(copier.mark(), Tail(b""), slot, blank)
assert all(torch.equal(Image(slot.fd, label).tensor(key), it.cpu()) for key, it in parts.found.items())
print(f"it is copied, with at most {100 * ctypes.CDLL(None).stand_in_most_queued_bytes() // label.end} % of it queued")
