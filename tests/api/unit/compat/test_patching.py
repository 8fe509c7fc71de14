"""Patches that end in any order leave nothing behind."""

from itertools import permutations
from types import ModuleType

import pytest

from rdzv.compat import patching


def patched(names):
    class Owner:
        def call(self):
            return ""

    def add(name):
        return patching.wrap(Owner, "call", lambda stock, it: stock(it) + name)

    return Owner, Owner.call, {name: add(name) for name in names}


@pytest.mark.parametrize("order", ["".join(it) for it in permutations("abc")])
def test_the_last_patch_that_ends_puts_the_first_method_back(order):
    owner, stock, patches = patched("abc")
    for at, name in enumerate(order):
        assert set(order[at:]) <= set(owner().call())
        patches[name].undo_if_last()
    assert owner.call is stock


def test_the_wrapper_of_another_library_stays():
    owner, _, patches = patched("a")
    ours = owner.call
    owner.call = lambda it: ours(it) + "!"
    patches["a"].undo_if_last()
    patches["a"].undo_if_last()
    assert owner().call() == "a!"


def test_the_wrapper_of_a_module_ends_too():
    (module := ModuleType("owner")).call = str
    patching.wrap(module, "call", lambda stock: stock() + "a").undo_if_last()
    assert module.call is str
