"""Makes the config and the data of the next run."""
