"""Scripts that change the surroundings of a module before they import it. They must give the same result, as those in
cases.py."""

# Variables that modules and libraries read when they are imported.
VARIABLES = {
    "sets_every_variable_of_torchs_settings": """
import importlib.util, os, re
CONFIGS = ["_dynamo/config.py", "_inductor/config.py", "_functorch/config.py", "compiler/config.py",
           "fx/experimental/_config.py", "distributed/config.py"]
folder = importlib.util.find_spec("torch").submodule_search_locations[0]
names = set()
for path in CONFIGS:
    if os.path.exists(f"{folder}/{path}"):
        text = open(f"{folder}/{path}").read()
        names |= set(re.findall(r'''["']((?:TORCH|AOT|INDUCTOR|PARTITIONER|FAKE)[A-Z0-9_]+)["']''', text))
NOT_A_NUMBER = re.compile("DIR|JOB|SOURCES|KEY|OVERRIDE|LOG|BACKEND|COMPILE_DEBUG|REPRO|SHAPE|VERSION|START")
os.environ.update({name: "1" for name in sorted(names) if not NOT_A_NUMBER.search(name)})
import torch, torch._dynamo, torch._inductor.config
print(len(names) > 50, torch._dynamo.config.suppress_errors)
for path in CONFIGS:
    name = "torch." + path[:-3].replace("/", ".")
    if name in __import__("sys").modules:
        config = importlib.import_module(name)
        for key, value in sorted(config.get_config_copy().items()):
            print(name, key, sorted(value, key=repr) if isinstance(value, set) else value)
""",
    "sets_a_debug_level": """
import os
os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
import torch.distributed
print(torch.distributed.get_debug_level())
""",
    "allows_tf32": """
import os
os.environ["TORCH_ALLOW_TF32_CUBLAS_OVERRIDE"] = "1"
import torch
print(torch.backends.cuda.matmul.allow_tf32, torch.get_float32_matmul_precision())
""",
    "sets_logs": """
import logging, os
os.environ["TORCH_LOGS"] = "-dynamo,recompiles"
import torch, torch._dynamo
for name in ("torch", "torch._dynamo", "torch._inductor", "torch._dynamo.guards.__recompiles"):
    log = logging.getLogger(name)
    print(name, log.level, log.propagate, [(type(h).__name__, h.level) for h in log.handlers])
""",
    "sets_a_cache_folder": """
import os, tempfile
os.environ["TORCHINDUCTOR_CACHE_DIR"] = os.path.abspath("cache of inductor")
import torch, torch._dynamo
package = __import__("sys").modules.get("torch._dynamo.package")
print(os.environ["TORCHINDUCTOR_CACHE_DIR"], vars(package.DynamoCache) if hasattr(package, "DynamoCache") else "")
""",
    "sets_a_folder_for_temporary_files": """
import os
os.makedirs("temporary", exist_ok=True)
os.environ["TMPDIR"] = os.path.abspath("temporary")
import torch, torch._dynamo
import tempfile
print(tempfile.gettempdir(), os.environ.get("TORCHINDUCTOR_CACHE_DIR"))
""",
    "keeps_what_imports_set": """
import os
before = dict(os.environ)
import torch, torch._dynamo
print({name: value for name, value in os.environ.items() if before.get(name) != value})
""",
    "silences_progress_bars": """
import os
os.environ["TQDM_DISABLE"] = "1"
import torch
import tqdm
print(list(tqdm.tqdm(range(3))))
""",
    "sets_threads_before_numpy": """
import os
os.environ["OMP_NUM_THREADS"] = "1"
import numpy
import threadpoolctl
print([pool["num_threads"] for pool in threadpoolctl.threadpool_info() if pool["internal_api"] == "openblas"])
""",
    "has_one_processor": """
import os
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
import torch
print(torch.get_num_threads())
""",
}

# Where modules come from, and which hooks see the import.
MODULES = {
    "has_its_own_copy": """
import os, sys
os.makedirs("vendored", exist_ok=True)
with open("vendored/typing_extensions.py", "w") as file:
    file.write("VALUE = 'vendored'")
sys.path.insert(0, os.path.abspath("vendored"))
import typing_extensions
print(typing_extensions.VALUE, typing_extensions.__file__)
""",
    "has_the_same_copy": """
import os, sys
import importlib.util
sys.path.insert(0, os.path.dirname(importlib.util.find_spec("typing_extensions").origin) + "/.")
import typing_extensions, torch
print(typing_extensions.Literal, torch.ones(1))
""",
    "is_lazy": """
import importlib.util, sys

def lazy(name):
    spec = importlib.util.find_spec(name)
    spec.loader = importlib.util.LazyLoader(spec.loader)
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module

numpy, torch = lazy("numpy"), lazy("torch")
print("torch.nn" in sys.modules)
print(numpy.ones(2).sum(), torch.ones(2), torch.nn.Linear(1, 1), type(torch).__name__)
print(torch.__spec__.name, type(torch.__loader__).__name__ == type(torch.__spec__.loader).__name__)
""",
    "patches_what_is_imported": """
import importlib.util, sys

class Hook:
    def __init__(self):
        self.busy = set()
    def find_spec(self, name, path=None, target=None):
        if name not in ("numpy", "torch", "torch.nn", "torch.nn.functional") or name in self.busy:
            return None
        self.busy.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.busy.remove(name)
        spec.loader = Loader(spec.loader)
        return spec

class Loader:
    def __init__(self, loader):
        self.loader = loader
    def create_module(self, spec):
        return self.loader.create_module(spec)
    def exec_module(self, module):
        self.loader.exec_module(module)
        print("imported", module.__name__, len(vars(module)) > 20, module is sys.modules[module.__name__])
        module.patched = True

sys.meta_path.insert(0, Hook())
import torch, numpy
print(torch.patched, numpy.patched, torch.nn.patched, torch.nn.functional.patched)
print(torch.nn.parameter, torch.nn.Linear(1, 1), torch.tensor)
""",
    "has_a_stub": """
import sys, types
stub = sys.modules["tqdm"] = types.ModuleType("tqdm")
stub.tqdm = print
sys.modules["tqdm.auto"] = stub
import torch
print(sys.modules["tqdm"] is stub, sys.modules["tqdm.auto"] is stub)
""",
    "reads_a_pipe": """
import sys
print(sys.stdin.seekable(), sys.stdin.buffer.seekable(), sys.stdin.buffer.raw.seekable(), sys.stdin.read())
print(sys.stdout.seekable(), sys.stderr.seekable(), sys.stdin.fileno(), sys.stdin.name, sys.stdin.mode)
""",
}
