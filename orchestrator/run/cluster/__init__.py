"""The Ray cluster of a run: connecting to it, and room for the participants on its machines."""
