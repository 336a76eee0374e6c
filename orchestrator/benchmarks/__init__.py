"""Benchmarks, run with `scripts/bench NAME`. They print figures and check no thresholds.

Imports: actors.interface, actors.messaging, actors.steps.averaging, actors.steps.consensus, actors.transport,
    actors.transport.connections, actors.transport.security, actors.transport.wire, checkpoint, checkpoint.format,
    checkpoint.storage, orchestrator.benchmarks.codecs, orchestrator.benchmarks.devices, orchestrator.benchmarks.drift,
    orchestrator.benchmarks.homes, orchestrator.benchmarks.hostile, orchestrator.benchmarks.membership,
    orchestrator.benchmarks.plan, orchestrator.benchmarks.wan, orchestrator.config, orchestrator.installation,
    orchestrator.run.local, orchestrator.run.participants, orchestrator.scenarios, orchestrator.simulation.elastic,
    orchestrator.testbed, sharding.engine, sharding.plan.
"""
