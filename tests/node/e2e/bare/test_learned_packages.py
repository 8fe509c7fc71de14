"""Packages that training scripts commonly import, in a worker of a learned zygote and in a new Python.

`.ci/run packages` installs all of them.
"""

import difflib
import importlib.util
import re

import pytest

from rdzv.bare.warm.preload.tested import TESTED
from tests.support.e2e.learning_node import play

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

USES = {
    "numpy": "import numpy; print(numpy.linalg.det(numpy.eye(3)))",
    "scipy": "import scipy.stats; print(scipy.stats.norm.cdf(1))",
    "pandas": "import pandas; print(pandas.DataFrame({'a': ['x', 'x'], 'b': [1, 2]}).groupby('a').sum())",
    "pyarrow": "import pyarrow, pyarrow.compute as pc; print(pc.sum(pyarrow.array([1, 2])))",
    "sklearn": "from sklearn.linear_model import Ridge; print(Ridge().fit([[0], [1]], [0, 1]).coef_)",
    "tqdm": "import tqdm; print(list(tqdm.tqdm(range(2))))",
    "yaml": "import yaml; print(yaml.safe_load('a: [1]'))",
    "rich": "import rich.console; rich.console.Console().print('[bold]rich')",
    "PIL": "from PIL import Image; print(Image.new('L', (2, 2)).resize((3, 3)).tobytes())",
    "matplotlib": "import matplotlib; matplotlib.use('svg'); import matplotlib.pyplot as plt; print(plt.plot([1])[0])",
    "huggingface_hub": "from huggingface_hub import constants; print(constants.HF_HOME)",
    "datasets": "import datasets; print(datasets.Dataset.from_dict({'a': [1, 2]}).shuffle(seed=1)[:])",
    "tokenizers": "import tokenizers; print(tokenizers.pre_tokenizers.Whitespace().pre_tokenize_str('a b'))",
    "safetensors": "import safetensors.torch; print(safetensors.torch.save({'a': torch.ones(1)}))",
    "transformers": """import transformers; from transformers import Trainer, AutoModel, GPT2Config
model = AutoModel.from_config(GPT2Config(n_embd=4, n_layer=1, n_head=1))
print(model(torch.tensor([[1]]))[0], transformers.logging.get_verbosity())
unique(transformers.utils.hub.SESSION_ID)""",
    "accelerate": "from accelerate.utils import find_batch_size; print(find_batch_size(torch.ones(3)))",
    "peft": "import peft; print(peft.LoraConfig(r=2).r)",
    "torchmetrics": "import torchmetrics; print(torchmetrics.utilities.prints.rank_zero_only.rank)",
    "pytorch_lightning": "import pytorch_lightning as pl; pl.utilities.rank_zero_info('once'); pl.seed_everything(2)",
    "lightning": "import lightning; print(lightning.pytorch.utilities.rank_zero_only.rank)",
    "einops": "import einops; print(einops.rearrange(torch.ones(2, 3), 'a b -> b a').shape)",
    "omegaconf": "from omegaconf import OmegaConf; print(OmegaConf.create({'a': 1, 'b': '${a}'}).b)",
    "hydra": "import hydra; print(hydra.utils.instantiate({'_target_': 'torch.nn.ReLU'}))",
    "h5py": "import h5py, io; print(h5py.File(io.BytesIO(), 'w').create_dataset('a', data=[1])[:])",
    "tensorboard": "from torch.utils.tensorboard import summary; print(summary.scalar('a', 1.0))",
    "opentelemetry": """from opentelemetry.sdk.trace import TracerProvider, export
provider = TracerProvider(); exporter = export.ConsoleSpanExporter(formatter=lambda span: span.name)
provider.add_span_processor(export.BatchSpanProcessor(exporter, schedule_delay_millis=10**7))
provider.get_tracer('t').start_span('the last export').end()""",
    "wandb": """import wandb; unique(wandb.sdk.data_types._private.MEDIA_TMP.name)
unique(wandb.sdk.lib.runid.generate_fast_id()); print(wandb.Settings().x_stats_pid == os.getpid())
print(*map(os.path.isdir, (wandb.sdk.data_types.image.MEDIA_TMP.name, wandb.Artifact._TMP_DIR.name)))
stop = wandb.sdk.lib.console_capture.capture_stdout(lambda text, _: os.write(1, b"captured ")); print("a"); stop()
run = wandb.init(mode="disabled"); run.log({"a": 1}); print(run.summary["a"]); run.finish()""",
    "trl": "from trl import SFTConfig, SFTTrainer, DPOTrainer; print(SFTConfig.packing, SFTTrainer.__mro__)",
    "torchvision": """import torchvision; from torchvision.transforms import v2
print(v2.RandomCrop(1)(torch.rand(1, 3, 3)), torchvision.ops.nms(torch.ones(1, 4), torch.ones(1), 0.5))""",
    "timm": "import timm; print(timm.create_model('test_resnet')(torch.ones(2, 3, 32, 32)).sum())",
    "deepspeed": """import deepspeed; print(deepspeed.get_accelerator().device_name(), deepspeed.comm.is_initialized())
print(deepspeed.comm.get_local_rank_from_launcher())""",
    "torchtitan": "import torchtitan.train; print(torchtitan.protocols.train_spec.get_train_spec('llama3').model_cls)",
    "torchdata": "from torchdata.stateful_dataloader import StatefulDataLoader as L; print(*L(range(4), shuffle=True))",
    "psutil": "import psutil; print(psutil.Process().pid == os.getpid())",
    "pydantic": "import pydantic; print(pydantic.create_model('Model', a=(int, 1))(a='2'))",
    "requests": "import requests; print(requests.Request('GET', 'http://localhost/a b').prepare().url)",
    "sentencepiece": "import sentencepiece; print(sentencepiece.SentencePieceProcessor().serialized_model_proto())",
    "tiktoken": """import tiktoken
print(tiktoken.Encoding("a", pat_str=".", mergeable_ranks={b"a": 0}, special_tokens={}).encode("aa"))""",
    "tyro": "import tyro; print(tyro.cli(int, args=['3']))",
    "rdzv": "import rdzv; print(rdzv.latest_checkpoint(os.environ['TMPDIR'] + '/none'))",
}
assert {"torch", *USES} == TESTED
BEFORE = """
os.environ.update(HF_HOME=os.environ["TMPDIR"] + "/hf", TRANSFORMERS_VERBOSITY="error", TQDM_DISABLE="1")
import logging, random, signal, threading, warnings
import torch
random.seed(1); torch.manual_seed(1)
def unique(value):
    with open(os.environ["TMPDIR"] + "/unique", "a") as file: print(value, file=file)
def look():
    files = {name: vars(module).get("__file__") or "" for name, module in list(sys.modules.items()) if module}
    names = {name for name, file in files.items() if file.endswith((".py", ".so"))}
    names = {name for name in names if name.partition(".")[0] not in sys.stdlib_module_names and name[0] != "_"}
    print(*sorted(names - seen), random.random(), torch.rand(1), threading.active_count(), sep="\\n")
    seen.update(names)
seen = set()
"""
AFTER = """
print(*sorted(os.environ.items()), *warnings.filters, *map(signal.getsignal, range(1, 32)), sep="\\n")
for name, log in sorted(logging.root.manager.loggerDict.items()):
    if getattr(log, "handlers", 0) or getattr(log, "level", 0): print(name, log.level, log.propagate, log.handlers)
print(len(os.listdir("/proc/self/fd")), sys.path, torch.compile.__code__.co_filename, warnings.formatwarning.__module__)
"""


def _before_leaks(outcome):
    """Return stderr without the addresses of objects that Triton reports at the exit, also in a new Python."""
    return outcome.stderr.partition("nanobind: leaked")[0]


def _lines(outcome):
    """Return the output without the times of log records."""
    return re.sub(r"\d\d:\d\d:\d\d,\d+", "", outcome.stdout).splitlines()


@pytest.mark.parametrize("order", [1, -1], ids=["libraries first", "frameworks first"])
def test_real_packages_do_the_same_as_in_a_new_python(tmp_path, monkeypatch, order):
    monkeypatch.setattr("tests.support.e2e.processes_harness.LIMIT_S", 600.0)  # all packages need a minute of CPU time
    if missing := [name for name in USES if importlib.util.find_spec(name) is None]:
        pytest.skip(f".ci/run packages installs {', '.join(missing)}")

    async def story(node):
        first = await node.run(0)
        assert first.code == 0, first.stderr
        reasons = await node.learned()
        assert not reasons, str(reasons)
        for rank in (1, 0):
            forked, plain = await node.run(rank), await node.run(rank, fork=False)
            assert _before_leaks(forked) == _before_leaks(plain)
            differences = list(difflib.unified_diff(_lines(plain), _lines(forked), n=0))
            assert not differences, "\n".join(differences)
            assert not [file for file in forked.ran if file.endswith("/__init__.py")]
        assert forked.stdout.endswith("the last export")
        assert len(set((tmp_path / "tmp/unique").read_text().split())) == 3 * 5

    text = BEFORE + "".join(f"{use}\nlook()\n" for use in list(USES.values())[::order]) + AFTER
    play(story, tmp_path, text, ("torch",), calm_s=2.0, later=("torch._dynamo",), learned_reserves=1)


def test_a_worker_can_import_a_preloaded_datasets_again(tmp_path):
    text = """import datasets, pyarrow
schema = datasets.Features({"a": datasets.Array2D((1, 2), "int8")}).arrow_schema
print(type(pyarrow.ipc.read_schema(schema.serialize())[0].type) is datasets.features.features.Array2DExtensionType)"""

    async def story(node):
        for edit in ("", "os.environ['HF_HOME'] = os.environ['TMPDIR']"):
            node.write(f"{edit}\n{text}")
            forked = await node.run()
            assert (forked.stdout, forked.code) == ("True\n", 0), forked.stderr
            assert ("datasets/features/features.py" in forked.ran) == bool(edit)

    play(story, tmp_path, text, ("logging", "datasets"), learns=False)
