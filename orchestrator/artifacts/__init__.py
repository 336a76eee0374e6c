"""What a run has stored: finding, verifying, unsealing and exporting its checkpoints and records."""
