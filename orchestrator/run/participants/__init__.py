"""A run's participants: their names, specs and addresses, and how they are launched."""
