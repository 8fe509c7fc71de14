"""The keys that --rdzv-conf had in release 0.1."""

from __future__ import annotations

KEYS = {
    "settle": "last_call_timeout",
    "settle_max": "last_call_max",
    "grow_timeout": "growth_delay",
    "grow_max": "growth_delay_max",
}


def renamed(pairs: list[tuple[str, str]]) -> tuple[list[tuple[str, str]], list[str]]:
    """Return the pairs with today's keys, and a warning for each old key. Raises ValueError if a key is given under
    both names."""
    given = dict(pairs)
    old_keys = [key for key in given if key in KEYS]
    for key in old_keys:
        if KEYS[key] in given:
            raise ValueError(f"{key}={given[key]} and {KEYS[key]}={given[KEYS[key]]} mean the same: give one")
    warnings = [f"{key} is deprecated: use {KEYS[key]}" for key in old_keys]
    return [(KEYS.get(key, key), value) for key, value in pairs], warnings
