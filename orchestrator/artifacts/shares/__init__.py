"""`tessera shares`: each contributor's share of a model, by the signed records of all its runs."""
