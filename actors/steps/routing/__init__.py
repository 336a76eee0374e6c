"""Which replicas serve a microbatch: by their speed, around those that are cut off, and around stragglers."""
