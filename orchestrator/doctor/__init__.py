"""`tessera doctor`: checks whether this machine can take part in a run.

Imports: actors.discovery, actors.interface, actors.participant.storage, actors.transport.connections,
    actors.transport.gossip, actors.transport.security, actors.transport.wire, checkpoint.storage, orchestrator.config,
    orchestrator.data.tokens, orchestrator.installation, orchestrator.run.participants, orchestrator.telemetry.format.
"""
