"""The Ray cluster of a run: connecting to it, and room for the participants on its machines.

Imports: actors.interface, actors.run_events, actors.shards, actors.transport.connections, orchestrator.config,
    sharding, sharding.plan.
"""
