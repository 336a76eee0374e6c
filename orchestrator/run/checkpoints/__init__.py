"""A run's checkpoint store: which checkpoint it resumes from, and what is in the store at the end."""
