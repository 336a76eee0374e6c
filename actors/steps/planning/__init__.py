"""What a leader knows of a step and decides about it: reports, plans, averaging, the proposed commit.

Imports: actors.run_events, actors.steps.consensus, actors.steps.core, actors.steps.pipeline, actors.steps.routing,
    actors.steps.schema.
"""
