"""The table of `rdzvrun --self-test`."""

import re


def results(node):
    """Return the result and the details of each step in the table."""
    rows = re.findall(r"^([a-z-]+) +(ok|WARNING|FAILED|skipped) *(?:[\d.]+ s)? *(.*)$", node.text(), re.MULTILINE)
    return {step: f"{result} {details}".strip() for step, result, details in rows}
