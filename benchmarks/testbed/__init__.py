"""Real processes and Ray clusters for tests and benchmarks, and the check of a run's report."""
