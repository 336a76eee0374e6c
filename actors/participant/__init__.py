"""One participant's process: the Ray actor, the runtime around the protocols, what it reports.

Imports: actors.discovery, actors.faults, actors.interface, actors.limits, actors.membership, actors.membership.state,
    actors.messaging, actors.participant.storage, actors.run_events, actors.shards, actors.steps,
    actors.steps.consensus, actors.steps.core, actors.transport, actors.transport.connections,
    actors.transport.emulation, actors.transport.relay, actors.transport.security, actors.transport.wire, checkpoint,
    checkpoint.format, checkpoint.storage, sharding.plan.
"""
