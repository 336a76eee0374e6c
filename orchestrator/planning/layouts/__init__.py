"""Layouts of a run: what stages cost, who serves them, how long a step takes, and the search for the best."""
