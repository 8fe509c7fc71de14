"""Addresses, endpoints and probes."""
