"""Whether memory and time of a step grow with the age of a run."""
