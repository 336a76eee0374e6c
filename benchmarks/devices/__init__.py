"""Benchmarks of one participant's devices: memory, speed, equal bits, and whether its control process responds."""
