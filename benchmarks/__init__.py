"""Benchmarks, test beds and the mutation tool. They are not part of the wheel: see README.md."""
