"""Benchmarks, run with `scripts/bench NAME`. They print figures and check no thresholds."""
