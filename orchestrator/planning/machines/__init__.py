"""The participants of a planned run: their speed, memory and connection."""
