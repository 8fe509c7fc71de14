"""Finds what the steps of a script change."""
