"""Builds and runs the steps that compat-tests/run lists."""
