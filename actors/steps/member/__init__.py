"""A member's part in a step: following the leader, holding its stage's state, reporting, leaving.

Imports: actors.run_events, actors.steps.averaging, actors.steps.consensus, actors.steps.core, actors.steps.leadership,
    actors.steps.pipeline, actors.steps.planning, actors.steps.schema, actors.steps.state_transfer,
    actors.steps.view_change.
"""
