"""Read the elements of tensors.

A rescue reads while the GPU waits in a collective. Only copies may run then, because CUDA loads a kernel at its first
use and may wait for all streams. So `on_cpu`, `bytes_of` and `fingerprint` run no kernel.
"""

from __future__ import annotations

import functools
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias, TypeVar

import torch
from torch import Tensor

from rdzv.api.publishing import wait_for_gpu
from rdzv.compat import native, torch_private
from rdzv.state import clock
from rdzv.state.errors import Refused

T = TypeVar("T")
# For each type and device: the names and shapes of tensors, and their elements.
Packed: TypeAlias = list[tuple[list[tuple[str, tuple[int, ...]]], Tensor]]

SMALL = 16384  # elements; BatchNorm's statistics are far below
WHOLE = 4 << 20  # bytes up to which a fingerprint covers all of a tensor
SAMPLE = 16  # elements of a tensor
SPREAD = 4  # tensors of a group
CONSTANT = frozenset({int, float, bool, str, bytes, type(None)})
PLAIN = (Tensor, torch.nn.Parameter)


def is_plain(value: Any) -> bool:
    """Return whether this is a tensor whose elements are in one block of this process's memory."""
    if type(value) not in PLAIN or value.layout is not torch.strided:
        return False
    return not (value.is_quantized or value.is_meta or value.is_nested)


def is_readable(value: Any) -> bool:
    """Return whether this is a plain tensor that still has its memory. FSDP frees that of gathered weights."""
    return is_plain(value) and (value.untyped_storage().nbytes() > 0 or not value.numel())


def plain_alias(tensor: Tensor) -> Tensor:
    """Return a plain tensor with the memory of one of a subclass, or the tensor itself."""
    if type(tensor) in PLAIN or torch.nn.parameter.is_lazy(tensor):
        return tensor
    with torch.no_grad():
        return tensor.as_subclass(Tensor)


def without_subclass(value: Any) -> Any:
    """Return the `plain_alias` of a tensor whose subclass only adds attributes or methods, and all else as it is."""
    kind = type(value)
    if kind in PLAIN or not issubclass(kind, Tensor) or kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return value
    return plain_alias(value) if value.layout is torch.strided else value


def writable(tensor: Tensor) -> Tensor:
    """Return an alias that can be overwritten, also if a graph has saved the tensor or `expand` has made it."""
    if tensor.is_inference():
        alias = torch.empty(0, dtype=tensor.dtype, device=tensor.device)
        return alias.set_(tensor.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride())
    return tensor.data if has_own_elements(tensor) else torch.empty_like(tensor)


def put_elements(target: Tensor, content: Tensor) -> None:
    """Give a tensor the elements of one with the same shape.

    Host memory that has them already is not written. It may be read-only, or share its pages with a file or a parent.
    """
    content = content.detach()
    if is_plain(target) and is_plain(content):
        if not has_own_elements(target):
            first = tuple(slice(None if stride else 1) for stride in target.stride())
            target = target.detach()[first]
            content = content[first]
        if target.is_cpu and same_bits(target.detach().contiguous(), content.cpu().contiguous()):
            return
    writable(target).copy_(content)


def dense_strides(tensor: Tensor) -> list[int]:
    """Return the strides of a copy."""
    return list((tensor if tensor.is_contiguous() else torch.empty_like(tensor, device="meta")).stride())


def is_small(tensor: Tensor) -> bool:
    """Return whether each step can afford a copy of this tensor."""
    return bool(tensor.numel() <= SMALL and tensor.layout == torch.strided)


def has_own_elements(tensor: Tensor) -> bool:
    """Return whether each element has its own memory. That is not so after `expand`."""
    return tensor.layout is not torch.strided or 0 not in tensor.stride() or tensor.is_contiguous()


def leaves(value: Any) -> Iterator[Tensor]:
    """Yield the tensors in nested dictionaries and lists."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, dict | list | tuple):
        items = list(value.values() if isinstance(value, dict) else value)
        for it in () if CONSTANT.issuperset(map(type, items)) else items:
            yield from leaves(it)


def spread(items: Sequence[T]) -> list[T]:
    """Return a few items, with the first and the last."""
    last = len(items) - 1
    return [items[at] for at in sorted({last * part // (SPREAD - 1) for part in range(SPREAD)})] if items else []


def dense(tensor: Tensor) -> Tensor:
    """Return the tensor, or the values of a sparse one."""
    if tensor.layout is torch.strided:
        return tensor
    return torch_private.sparse_values(tensor) if tensor.is_sparse else tensor.values()


@functools.lru_cache(maxsize=1024)
def spacing(elements: int, count: int) -> tuple[tuple[int], tuple[int]]:
    """Return the shape and the stride of a sample of about `count` elements. An odd stride meets all columns."""
    step = max(1, elements // count) | 1
    return (-(-elements // step),), (step,)


def sample(tensor: Tensor, count: int = SAMPLE) -> Tensor:
    """Return a view of about `count` evenly spaced elements. Of a tensor with gaps, these are in its last dimension."""
    tensor = dense(tensor).detach()
    if tensor.is_contiguous() or span(tensor) == tensor.numel():
        return tensor.as_strided(*spacing(tensor.numel(), count))
    shape, (step,) = spacing(tensor.shape[-1], count)
    return tensor.as_strided(shape, (step * tensor.stride(-1),))


def span(tensor: Tensor) -> int:
    """Return the number of elements from the first to the last one, with the gaps."""
    return 1 + sum(int((size - 1) * stride) for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


class _Fetched(threading.local):
    def __init__(self) -> None:
        self.copies: dict[int, tuple[Tensor, Tensor]] = {}  # by the id of the first, which is on a GPU


_fetched = _Fetched()


@contextmanager
def fetching(wait: Callable[[], object]) -> Iterator[Callable[[object], None]]:
    """Yield a function that brings all tensors of a value to the host, with one `wait` for the GPU. Until the end of
    the block, `on_cpu` and `bytes_of` in this thread use these copies."""

    def fetch(value: object) -> None:
        if torch.cuda.is_initialized():
            gpu = torch.cuda.current_device()
            for it in (it for it in leaves(value) if is_plain(it) and it.get_device() == gpu):
                _fetched.copies[id(it)] = it, it.detach().to("cpu", non_blocking=True)
            wait()

    try:
        yield fetch
    finally:
        _fetched.copies.clear()


def await_pinned(found: Iterable[Tensor]) -> None:
    """Call this before a script's tensors are read. A copy with `non_blocking=True` may still be filling one."""
    if torch.cuda.is_initialized() and any(it.is_cpu and it.is_pinned() for it in found):
        with clock.waiting():
            wait_for_gpu()


def on_cpu(tensor: Tensor) -> Tensor:
    """Return the values of a tensor in host memory. For one with gaps, `cpu()` would run a kernel."""
    if tensor.is_cuda and (ready := _fetched.copies.get(id(tensor))) is not None:
        return ready[1]
    tensor = tensor.detach()
    if not tensor.is_cuda:
        return tensor.cpu()
    clock.wait_for_device(tensor.device)
    if tensor.layout is not torch.strided or tensor.is_contiguous():
        return tensor.cpu()
    if tensor.ndim == 1 and len(tensor) <= 2 * SAMPLE and span(tensor) > SMALL:
        return torch.stack([it.cpu() for it in tensor.unbind()])
    return tensor.as_strided((span(tensor),), (1,)).cpu().as_strided(tensor.shape, tensor.stride())


def bytes_of(tensor: Tensor) -> bytes:
    """Return the elements of a tensor. This needs no numpy. Raises Refused if they are in other tensors."""
    block = on_cpu(dense(tensor)).resolve_conj().resolve_neg().contiguous()
    if not block.numel():
        return b""
    if not block.data_ptr():
        raise Refused(f"it has a tensor without memory of its own ({type(tensor).__name__})")
    return bytes(memory_of(block))


def memory_of(block: Tensor) -> memoryview:
    """Return the memory of a contiguous tensor on the CPU. The caller keeps the tensor alive."""
    return native.memory_at(block.data_ptr(), block.nbytes)


def from_bytes(content: bytes, dtype: torch.dtype, shape: tuple[int, ...], device: str = "cpu") -> Tensor:
    if not content:
        return torch.empty(shape, dtype=dtype, device=device)
    return torch.frombuffer(bytearray(content), dtype=dtype).reshape(shape).to(device, copy=True)


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Return whether two plain tensors have the same elements, also if some are NaN."""
    if (one.shape, one.dtype, one.device) != (other.shape, other.dtype, other.device):
        return False
    if all(it.is_cpu and it.is_contiguous() and not it.is_conj() and not it.is_neg() for it in (one, other)):
        return not native.memcmp(one.data_ptr(), other.data_ptr(), one.nbytes)  # torch.equal takes twice as long
    clock.wait_for_device(one.device)
    return bool(torch.equal(one, other)) or bytes_of(one) == bytes_of(other)


def fingerprint(tensor: Tensor) -> int:
    """Return a checksum of a tensor, or of a sample of a large one. It is too slow for each step."""
    if type(tensor) not in PLAIN or tensor.is_meta or tensor.is_nested:
        return 0  # such as quantized weights, whose elements are elsewhere
    return zlib.crc32(bytes_of(tensor if dense(tensor).nbytes < WHOLE else sample(tensor)))


def is_finite(tensor: Tensor) -> bool:
    """Return False if a tensor of weights has NaN. A mask or a bound may be infinite."""
    if not tensor.is_floating_point() or not tensor.ndim or not tensor.numel() or tensor.element_size() == 1:
        return True
    tensor = on_cpu(dense(tensor))
    return bool(tensor.sum().isfinite() or not tensor.max().isnan())  # a sum is quick, but may overflow


def pack(tensors: Mapping[str, Tensor]) -> Packed:
    """Return copies of many small tensors in a few flat ones. One copy for each would take a millisecond."""
    await_pinned(tensors.values())
    groups: dict[tuple[torch.dtype, torch.device], dict[str, Tensor]] = {}
    for name, it in tensors.items():
        groups.setdefault((it.dtype, it.device), {})[name] = it
    with torch.no_grad():
        return [
            ([(name, tuple(it.shape)) for name, it in group.items()], torch_private.flat_copy(list(group.values())))
            for group in groups.values()
        ]


def unpack(packed: Packed) -> dict[str, Tensor]:
    found: dict[str, Tensor] = {}
    for layout, flat in packed:
        parts = flat.cpu().split([torch.Size(shape).numel() for _, shape in layout])
        found |= {name: part.view(shape).clone() for (name, shape), part in zip(layout, parts, strict=True)}
    return found
