"""The step protocol as a pure state machine: wires its parts together. See docs/step_protocol.md, docs/glossary.md."""
