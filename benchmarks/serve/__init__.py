"""scripts/bench serve."""
