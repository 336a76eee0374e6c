"""What a run has stored: finding, verifying and exporting its checkpoints and records."""
