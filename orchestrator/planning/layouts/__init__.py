"""Layouts of a run: what stages cost, who serves them, how long a step takes, and the search for the best.

Imports: actors.interface, actors.steps.pipeline, actors.transport.wire, orchestrator.config,
    orchestrator.planning.machines, orchestrator.planning.steps, sharding, sharding.codecs,
    sharding.codecs.coefficients, sharding.plan.
"""
