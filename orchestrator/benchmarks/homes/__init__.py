"""A benchmark of participants at home, on a small internet in network namespaces.

Imports: actors.membership.state, actors.transport.overlay, orchestrator.run.participants,
    orchestrator.simulation.membership, orchestrator.testbed, orchestrator.testbed.netlab.
"""
