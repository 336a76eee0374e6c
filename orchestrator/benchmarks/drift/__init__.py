"""A benchmark of how far the order of sums moves a training with a lossy codec.

Imports: actors.interface, actors.steps.core, orchestrator.benchmarks.codecs, orchestrator.data,
orchestrator.data.samples, orchestrator.run, sharding, sharding.codecs, sharding.model, sharding.plan.
"""
