"""The leader of a slot: its phases, its orders, its election, and whether a quorum can be reached.

Imports: actors.run_events, actors.steps.consensus, actors.steps.core, actors.steps.durability, actors.steps.pipeline,
    actors.steps.planning, actors.steps.schema, actors.steps.state_transfer, actors.steps.view_change.
"""
