"""The step protocol as a pure state machine: wires its parts together. See docs/step_protocol.md, docs/glossary.md.

Imports: actors.run_events, actors.steps.averaging, actors.steps.consensus, actors.steps.core, actors.steps.durability,
    actors.steps.leadership, actors.steps.member, actors.steps.pipeline, actors.steps.planning, actors.steps.schema,
    actors.steps.state_transfer.
"""
