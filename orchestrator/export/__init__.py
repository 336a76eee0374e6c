"""A trained model for its users: found in its checkpoints, exported for transformers, or asked for text."""
