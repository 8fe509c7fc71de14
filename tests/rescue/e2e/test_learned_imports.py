"""The hooks of the launcher and of `--rescue` leave the zygote its learned imports."""

from rdzv.node.cli.options import parse
from rdzv.node.launcher.compile_cache.host import cache_hooks
from rdzv.node.launcher.worker_env import worker_hooks
from rdzv.rescue.node.hooks import REHEARSAL_HOOKS, RESCUE_HOOKS
from tests.support.e2e.learning_node import install, play
from tests.support.e2e.processes_harness import script


def test_no_hook_of_ours_counts_as_the_scripts_change(tmp_path):
    """A stand-in has each function that a launcher wraps, and another module takes it by name."""
    options = parse(["--compile-cache=shared", "--drain-grace=9", __file__], {})
    ours = (*RESCUE_HOOKS, *REHEARSAL_HOOKS, *worker_hooks(options, {}), *cache_hooks(options, {}))
    ours += tuple(hook for hook in ours if hook.endswith(":save_tensors"))  # two hooks may share a place
    places = [place for hook in ours if ":" in (place := hook.partition("=")[0])]
    assert places.count("safetensors.torch:serialize_file") == 2
    modules, hooks, calls = {}, [], []
    for place in places:
        number, path = places.index(place), place.partition(":")[2]
        kind, _, name = path.rpartition(".")
        modules[f"base{number}"] = f"class {kind}:\n def {name}(): return 0" if kind else f"def {name}(): return 0"
        modules[f"user{number}"] = f"from base{number} import {kind or name}"
        hooks.append(f"base{number}:{path}=own:count")
        is_private = not kind and name.startswith("_")  # only its own module calls it
        calls.append(f"{'base' if is_private else 'user'}{number}.{path}()")
    install(tmp_path, **modules)
    script(tmp_path / "own.py", ["def count(stock): return stock() + 1"])

    async def story(node):
        await node.run()
        await node.learned()
        it = await node.run(hooks=tuple(hooks))
        assert (it.stdout, it.ran) == (f"{[places.count(place) for place in places]}\n", [])

    play(story, tmp_path, f"import {', '.join(modules)}; print([{', '.join(calls)}])")
