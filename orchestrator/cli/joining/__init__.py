"""Joining a run that is under way: `tessera ticket`, `tessera join` and `tessera revoke`.

Imports: actors.discovery, actors.interface, actors.limits, actors.membership, actors.membership.state,
    actors.messaging, actors.participant.storage, actors.run_events, actors.transport.connections,
    actors.transport.security, actors.transport.wire, checkpoint.format, checkpoint.storage, orchestrator.config,
    orchestrator.data, orchestrator.doctor, orchestrator.output, orchestrator.run, orchestrator.run.local,
    orchestrator.run.participants.
"""
