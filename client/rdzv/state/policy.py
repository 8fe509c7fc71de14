"""All lists and limits of the observer. The name of a package decides how it is followed, apart from its caches."""

from __future__ import annotations

import functools
import sys
from pathlib import Path

# ---------------------------------------------------------------------------------------------------------- packages

FRAMEWORKS = {"torch", "transformers", "accelerate", "deepspeed", "lightning", "lightning_fabric", "pytorch_lightning"}
SERVICES = {"rdzv", "datasets", "pandas", "pyarrow", "matplotlib", "PIL", "tokenizers", "vllm", "ray", "_pytest"}
SERVICES |= {"threadpoolctl"}
LOGGERS = {"tqdm", "rich", "loguru", "wandb", "mlflow", "comet_ml", "clearml", "neptune", "tensorboardX", "trackio"}
RECORDS = {"abc", "typing", "types", "argparse", "collections", "builtins"}  # of Python; their objects are followed
# Their objects belong to the process. An adapter saves what matters of them.
FOREIGN = (FRAMEWORKS | SERVICES | LOGGERS | sys.stdlib_module_names) - RECORDS
LOGGING_PARTS = ("mmengine.visualization.",)  # of other packages
# Parts of the foreign ones whose attributes are plain state.
OPEN = (
    *("torch.nn.modules.", "torch.nn.utils.", "torch.ao.", "torch.optim.", "torch.amp.", "torch.cuda.amp."),
    *("torch.utils.data.", "torch.distributed.algorithms.ddp_comm_hooks.", "torch.distributed.fsdp.sharded_grad"),
    *("transformers.models.", "transformers.optimization", "transformers.data.", "deepspeed.ops.", "rdzv.api.samples."),
    *("rdzv.declared", "rdzv.state.declared", "torch.distributions."),
)
# Their compiled objects are tokenizers, files, clients or constants, whose memory no step is expected to change.
INERT = {
    *("numpy", "tiktoken", "sentencepiece", "regex", "safetensors", "h5py", "lmdb", "cv2", "yaml", "google", "grpc"),
    *("pydantic", "pydantic_core", "requests", "urllib3", "boto3", "botocore", "fsspec", "filelock", "psutil"),
    *("huggingface_hub", "tensorboard", "swanlab", "aim", "jinja2", "triton", "wrapt", "pybind11_builtins"),
}
# The attributes of their objects are followed, and the variables of their modules, classes and closures are not.
# All other packages count as the script's own code.
LIBRARIES = FOREIGN | RECORDS | INERT | {
    *("torchvision", "torchaudio", "torchdata", "torchtitan", "torchmetrics", "torchao", "lightning_utilities"),
    *("timm", "peft", "trl", "diffusers", "einops", "scipy", "sklearn", "sympy", "omegaconf", "hydra", "packaging"),
    *("_rdzv_bare", "rendezvousd", "pluggy", "execnet"),
}  # fmt: skip
# The modules of Python whose compiled objects have a state that a result may depend on.
STATEFUL = {"_blake2", "_hashlib", "_md5", "_sha1", "_sha2", "_sha256", "_sha3", "_sha512", "zlib", "ctypes", "_ctypes"}

# -------------------------------------------------------------------------------------------------------- attributes

OF_LOADER = frozenset({"dataset", "sampler", "batch_sampler", "generator", "collate_fn"})
OF_MODULE = frozenset({"training", "_parameters", "_buffers", "_modules"})
REGISTRIES = ("._parameters", "._buffers", "._modules")
# By class: the attributes of a framework that are state.
STATE_OF = {
    "Module": OF_MODULE,
    "Optimizer": {"state", "param_groups", "defaults"},
    "Accelerator": {"step", "_schedulers"},
    "DistributedDataParallel": {"require_forward_param_sync", "require_backward_grad_sync", "_comm_hooks"},
    "LightningModule": {"_hparams"},
    "BatchEncoding": {"data"},
    "BatchFeature": {"data"},
    "DatasetInfoMixin": {"_format_kwargs"},  # the transform of a table of `datasets`
    "DataLoaderAdapter": {"base_dataloader"},
    "RemoveColumnsCollator": {"data_collator"},
    "IterableDatasetShard": {"dataset"},
    "BatchSamplerShard": {"batch_sampler"},
    "SynchronizedBase": {"_obj"},  # of multiprocessing
}
# By class: a pattern for the attributes that frameworks put into the objects of others. Each begins as in NAMED_LAST.
ADDED = {
    "Module": (
        r"_external_params|_hf_hook|_flat_param.*|_fsdp_.*|ds_(id|external_parameters|grads_remaining|autotp_parsed"
        r"|inflight_param_registry|model_granularity|recompute_parameters)"
    ),
    "Optimizer": r"_optimizer_\w+_hooks|ds_opt_(adam|adagrad|lion)",
    "GradScaler": r"_per_optimizer_states",
}
ADDED_TO_WEIGHTS = frozenset({"ds_tensor", "ds_secondary_tensor"})
# A walk follows attributes that begin like this last, so that their objects keep the names that stored rescues have.
NAMED_LAST = ("ds_", "_external_params", "_optimizer_", "_hf_hook", "_flat_param", "_fsdp_", "_per_optimizer_states")
# Calls that set a process up, and leave no handle in the script's objects.
SETUPS = {"makedirs", "mkdir", "addHandler", "basicConfig", "dictConfig", "import_module"}
TRACKERS = (("wandb", "init"), ("mlflow", "start_run"))

# The only code that the bytes of a table of pandas may name.
TABLE_TYPES = {
    *("NDFrame", "Index", "ExtensionArray", "ExtensionDtype", "BaseBlockManager", "BaseOffset", "dtype"),
    *("Period", "Interval", "SparseIndex"),
}
TABLE_MAKERS = {
    "builtins": {"slice", "range", "complex", "bytearray"},
    "datetime": {"date", "time", "datetime", "timedelta", "timezone"},
    "zoneinfo": {"ZoneInfo"},
    "pytz": {"_UTC", "_p"},
    "numpy": {"ndarray", "_reconstruct", "scalar"},
    "pyarrow": {"_restore_array", "py_buffer", "type_for_alias", "chunked_array", "list_", "struct", "field",
                "timestamp"},
    "pandas": {"NA", "_new_Index", "_new_DatetimeIndex", "_new_IntervalIndex"},
}  # fmt: skip
TABLE_PARTS = ("_ndarray", "categories", "_data", "_mask", "_pa_array", "_left", "_right", "sp_values")
TABLE_SCALARS = ("Timestamp", "Timedelta", "NaTType", "NAType")

# ------------------------------------------------------------------------------------------------------------ limits

# The walk.
DEPTH = 12  # of objects in objects, below a root or a module
STATIC_DEPTH = DEPTH - 4  # so a registry of classes does not lead to a whole library
FAMILY = 16  # members, above which the tensors of a container are carried together
LONG = 4096  # items. Until such a container has changed, not each step compares all of them
PARTS_MAX = 4 * LONG  # of the items of a container. One with more counts as long
SAMPLED = 64  # members of a larger container that each step looks at
WRAPPERS = 8  # around an iterable
TEXT_MAX = 256  # characters of a variable that is followed although no later line seems to read it
LAYER_DEPTH = 3  # of modules in modules, from which they are compared in turns and walked once
KEYS_MAX = 64  # of a container, that may be the flags of set-ups

# The comparisons of a step. Their work is counted in comparisons of two references.
SWEPT = 1 << 14  # members of long containers, of their items and of rarely checked nodes
NODES_SLICE, KEYS_SLICE = 256, 1024  # nodes, and keys of a long dictionary, that are compared together
STAMPED_MIN = 8  # containers, from which their dictionaries share one stamp
GLANCED_ITEMS = 8  # of a long list, that each step compares
LIST_ITEMS = 16  # of a long list, in the time of one comparison
TURNS_MIN_S = 0.0003  # for the turns of a step, also if the budget has nothing left
QUIET_STEPS = 8  # without a change, after which a node is no longer looked at by itself
GLANCE = 100  # the work of a quick look at a table
CALL_WORK = 100  # for each object that Python must look at
PICKLED_BYTES, RAW_BYTES = 4, 128  # in the time of one
WORK_S = 25e-9  # about the time of one
SLICE_WORK = 1 << 14
ITEMS_MAX = 1 << 17  # of a long container, that other objects may refer to before one has changed
COLUMNS_MAX = 64
ALARMS = 2  # new stamps without new elements, until carrying a tensor is cheaper than comparing it
SWEPT_BYTES = 2 << 20  # of the host's idle tensors
TENSOR_BYTES = 64 << 10  # the least that one counts for
HASHED_BYTES = 1 << 20  # of a tensor in a row. Short checksums are faster, but some of a million would be the same
DIGEST_DEPTH = 64  # of objects in a row

# The copies of a step.
INLINE_BYTES = 1 << 20  # of a new tensor of integers, such as a batch of tokens, which differs between ranks
CHUNK, CONSTANTS_CHUNK = 32, 512  # objects, or numbers and texts, of a growing container that are encoded together
SEALED = 2048  # items, above which a container has chunks even if it does not grow
CHUNK_BYTES_A_S = 1e9  # at which a step copies and sends chunks
SLOW_OBJECTS = 2048  # new ones in a value, above which it is no small state

# The results of the top of an epoch.
RECORD_BYTES = 16 << 10  # each boundary has a record up to this size. A larger one is a file
KEPT_BYTES = 64 << 20  # of a record. Further results may be the epoch's data, and are only compared
KEPT_OBJECTS = 1 << 17  # the same for those that Python must encode one by one
PATHS = 64  # members of a container in which paths are looked for
ROW_DEPTH = 6  # of the parts of older rows

# The state of a data set.
BYTES_MAX = 16_000_000  # of its changes, such as the order of an epoch
PROCESS_BYTES_MAX = 300_000  # the same in a loader's process. All ranks get those of several batches in each step
ENTRY_BYTES = 1_000_000  # of the arrays that one dictionary has gained, because each load copies them
PROCESS_ITEMS = 2 * LONG  # in all containers that a process follows. Of others it compares some rows
GLANCED_WORK, GLANCED_BYTES = 1 << 16, 64 << 10  # of those rows together, and of one row of an array
ROW_WORK = 100  # of copying the pages of one
SHARED_BYTES = 8 << 20  # of shared memory that is compared whole around a load
PROCESS_S = 0.01  # the allowance of a process for its first readings, and for an audit
DROPS_MAX = 16  # parts that one reading leaves out, until it leaves out all
RACES = 8  # loads. Shared memory may change in one of them, because a new epoch has been set


def is_foreign(module: str | None) -> bool:
    """Return whether the objects of this module belong to their process."""
    name = module or ""
    is_open = name.startswith(OPEN) and ".tokenization_" not in name
    return (name.partition(".")[0] in FOREIGN and not is_open and is_library(name)) or name.startswith(LOGGING_PARTS)


def is_state_of_weight(attribute: str) -> bool:
    """Return whether a tensor in this attribute of a parameter is the script's, and no gradient or shard."""
    return not (attribute.startswith("_") or attribute in ADDED_TO_WEIGHTS or "grad" in attribute)


def is_inert(module: str) -> bool:
    """Return whether a compiled object of this module is left out without a line."""
    package = module.partition(".")[0]
    return (package in (FOREIGN | RECORDS) or package.lstrip("_") in INERT) and package not in STATEFUL


def is_installed(module: str) -> bool:
    """Return whether an installer has copied this module. That of an editable package is still in its checkout."""
    package = module.partition(".")[0]
    path = getattr(sys.modules.get(module), "__file__", None) or ""
    top = next((folder for folder in Path(path).parents if folder.name == package), Path(path))
    return top.parent.name in ("site-packages", "dist-packages") or any(top.parent.glob(f"{package}-*.dist-info"))


@functools.cache
def is_library(module: str | None) -> bool:
    """Return whether this module is one of the `LIBRARIES`, and not a `datasets.py` of the script."""
    if (package := (module or "").partition(".")[0]) not in LIBRARIES:
        return False
    if (path := getattr(sys.modules.get(module or ""), "__file__", None)) is None:
        return package not in RECORDS
    if package in sys.stdlib_module_names:
        return Path(path).is_relative_to(Path(functools.__file__).parent)
    found = getattr(sys.modules.get(package), "__dict__", {})
    if package in (*FRAMEWORKS, "rdzv", "_rdzv_bare", "rendezvousd", "google") or "__version__" in found:
        return True
    return any(any(Path(it).parent.glob(f"{package}*-info")) for it in found.get("__path__", ()))
