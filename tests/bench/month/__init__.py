"""A month of failures, without the healthy hours between them. docs/benchmarks.md has the method."""
