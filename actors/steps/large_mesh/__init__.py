"""What a run needs if it has too many members for a link between each two."""
