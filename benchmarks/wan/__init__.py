"""Pipelines over emulated home connections, compared with the same ones without limits."""
