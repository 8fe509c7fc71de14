"""The packages that a zygote learns by default.

No observer sees all that an import reads and does. So a package is learned only if `.ci/run packages` compares it in
a forked worker and in a new Python, or if the user vouches for it.

The script itself never runs ahead, because it would resume from an old checkpoint. Nodes exchange no names of modules,
so no node can choose what another one runs.
"""

from __future__ import annotations

from .hooks import is_standard, lineage, package_of
from .installed import is_release

TYPE_CHECKING = False  # as in typing, which costs milliseconds to import
if TYPE_CHECKING:
    from collections.abc import Iterable

_PACKAGES = """
    PIL accelerate datasets deepspeed einops h5py huggingface_hub hydra lightning matplotlib numpy omegaconf
    opentelemetry pandas peft psutil pyarrow pydantic pytorch_lightning requests rich safetensors scipy sentencepiece
    sklearn tensorboard tiktoken timm tokenizers torch torchdata torchmetrics torchtitan torchvision tqdm transformers
    trl tyro wandb yaml rdzv"""
TESTED = frozenset(_PACKAGES.split())
# Their imports take so long that a zygote which waits for the end of them is not ready at the first step.
FRAMEWORKS = frozenset(("deepspeed", "lightning", "pytorch_lightning", "torchtitan", "transformers"))
# Slow modules that a package imports during each training. The source of a script does not show them.
IMPORTED_LATE = ("deepspeed.runtime.zero.muon.muon_optimizer",)  # ZeRO imports it for any optimizer
# Module → optional packages that it imports during each training.
IMPORTED_IF_INSTALLED = {
    "datasets.streaming": ("scipy.io",),  # `load_dataset` patches it
    "transformers.trainer": ("deepspeed", "torchdata.stateful_dataloader"),  # Accelerate compares classes with theirs
}
# The distributions that have another name than their package.
_DISTRIBUTIONS = {
    "PIL": ("pillow", "pillow_simd"),
    "hydra": ("hydra_core",),
    "opentelemetry": ("opentelemetry_api",),
    "sklearn": ("scikit_learn",),
    "yaml": ("pyyaml",),
}
_ANY_BUILD = ("torch", "rdzv")  # the first zygote has them
UNTESTED = "is neither tested nor in --learn-packages"


def is_listed(module: str, vouched: Iterable[str]) -> bool:
    """Return whether a module may be learned whatever imports it. `vouched`: the names that the user has given."""
    return is_standard(module) or _is_tested(package_of(module)) or not set(lineage(module)).isdisjoint(vouched)


def _is_tested(package: str) -> bool:
    """A user's own package may have a name like `datasets`, and a fork of a tested one may have any change."""
    distributions = _DISTRIBUTIONS.get(package, (package,))
    return package in _ANY_BUILD or (package in TESTED and is_release(package, distributions))
