"""The members of a club as the trustees of its checkpoints."""
