"""Packages that training scripts commonly import, in a worker of a learned zygote and in a new Python.

`make test-packages` installs all of them.
"""

import difflib
import importlib.util

import pytest

from tests.e2e.learning_node import play

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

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
    "wandb": "import wandb; unique(wandb.sdk.data_types._private.MEDIA_TMP.name)",
    "loguru": "from loguru import logger; logger.remove(); logger.add(print, format='{message}'); logger.info('x')",
}
LEFT_OUT = {"wandb", "loguru"}
BEFORE = """
os.environ.update(HF_HOME=os.environ["TMPDIR"] + "/hf", TRANSFORMERS_VERBOSITY="error", TQDM_DISABLE="1")
import logging, random, signal, threading, warnings
import torch
random.seed(1); torch.manual_seed(1)
def unique(value):
    with open(os.environ["TMPDIR"] + "/unique", "a") as file: print(value, file=file)
def look():
    files = {name: vars(module).get("__file__") or "" for name, module in list(sys.modules.items()) if module}
    names = {name for name, file in files.items() if "site-packages" in file}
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


@pytest.mark.parametrize("order", [1, -1], ids=["libraries first", "frameworks first"])
def test_real_packages_do_the_same_as_in_a_new_python(tmp_path, order):
    if missing := [name for name in USES if importlib.util.find_spec(name) is None]:
        pytest.skip(f"make test-packages installs {', '.join(missing)}")

    async def story(node):
        first = await node.run(0)
        assert first.code == 0, first.stderr
        reasons = await node.learned()
        assert reasons.keys() == LEFT_OUT, str(reasons)
        for rank in (1, 0):
            forked, plain = await node.run(rank), await node.run(rank, fork=False)
            assert forked.stderr == plain.stderr
            differences = list(difflib.unified_diff(plain.stdout.splitlines(), forked.stdout.splitlines(), n=0))
            assert not differences, "\n".join(differences)
            assert {file.partition("/")[0] for file in forked.ran if file.endswith("/__init__.py")} == LEFT_OUT
        assert forked.stdout.endswith("the last export")
        assert len(set((tmp_path / "tmp/unique").read_text().split())) == 2 * 5

    text = BEFORE + "".join(f"{use}\nlook()\n" for use in list(USES.values())[::order]) + AFTER
    play(story, tmp_path, text, ("torch",), calm_s=2.0, later=("torch._dynamo",), learned_reserves=1)
