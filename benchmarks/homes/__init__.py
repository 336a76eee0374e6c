"""A benchmark of participants at home, on a small internet in network namespaces."""
