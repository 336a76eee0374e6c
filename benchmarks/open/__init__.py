"""`scripts/bench open`: three hundred homes pre-train a model of 8 billion parameters."""
