"""Benchmarks of the gossip mesh, on real processes, simulated, and beside serf."""
