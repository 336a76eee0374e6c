"""The run config: its sections, how it is loaded, and the checks of its values.

Imports: actors.interface, actors.limits, actors.steps.consensus, actors.steps.core, actors.transport.connections,
    actors.transport.emulation, actors.transport.wire, checkpoint, checkpoint.storage, orchestrator.data,
    orchestrator.ledger, orchestrator.scenarios, orchestrator.telemetry, sharding, sharding.codecs, sharding.plan,
    sharding.zero.
"""
