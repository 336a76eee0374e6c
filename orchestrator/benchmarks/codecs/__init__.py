"""The study of what codecs at the boundaries between stages cost in loss.

Imports: actors.steps.core, checkpoint.storage, orchestrator.data, orchestrator.data.samples, orchestrator.run,
orchestrator.telemetry.page, sharding, sharding.codecs, sharding.codecs.coefficients, sharding.model,
sharding.optimizers, sharding.plan, sharding.zero.
"""
