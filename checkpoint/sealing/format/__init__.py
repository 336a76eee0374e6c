"""Keys and the charter, which the readers of present and of earlier stores share."""
