"""Worlds of gossip meshes.

Imports: actors.membership, actors.membership.state, actors.run_events, actors.transport.overlay,
    orchestrator.simulation.
"""
