"""How a run ends before its last step: errors, signals, and the stop with a last checkpoint."""
