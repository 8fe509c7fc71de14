"""Promises of the whole source, and the tools of the tests."""
