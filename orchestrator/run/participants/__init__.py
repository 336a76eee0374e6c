"""A run's participants: their names and specs, invitations across sites, and how they are launched.

Imports: actors.faults, actors.interface, actors.membership, actors.participant, actors.participant.storage,
    actors.steps.consensus, actors.transport.connections, actors.transport.security, actors.transport.wire,
    checkpoint.format, checkpoint.storage, orchestrator.config, orchestrator.data, orchestrator.data.samples,
    orchestrator.ledger, orchestrator.run.cluster, orchestrator.scenarios, orchestrator.telemetry,
    orchestrator.telemetry.format, orchestrator.telemetry.incidents, sharding.plan.
"""
