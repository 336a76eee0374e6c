"""One participant's process: the Ray actor, the runtime around the protocols, what it reports."""
