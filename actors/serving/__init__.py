"""Generation through the stages: a pure protocol beside the step protocol. See docs/serving.md."""
