"""Fixtures of the simulations."""

import gc

import pytest


@pytest.fixture
def killed_coroutines():
    """Collect the coroutines of killed processes now. Their warnings would otherwise fail some later test."""
    yield
    gc.collect()
