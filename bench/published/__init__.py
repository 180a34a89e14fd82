"""Generates docs/benchmarking/figures.md. `bench/figures.py page` runs it."""
