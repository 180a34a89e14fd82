"""Generates docs/benchmarking/figures.md. `bench/scripts/figures.py page` runs it."""
