"""Tests of rendezvousd/core/persistence/."""
