"""The fixture of the tests that run whole jobs."""

from tests.e2e.conftest import jobs

__all__ = ["jobs"]
