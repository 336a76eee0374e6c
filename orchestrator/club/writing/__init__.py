"""`tessera write`: a model writes the rows from which a tuning learns a document or a correction."""
