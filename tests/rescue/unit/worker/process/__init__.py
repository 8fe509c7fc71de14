"""Compares a repeated step with its record."""
