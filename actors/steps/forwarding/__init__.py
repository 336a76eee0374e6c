"""Control messages in a mesh that is too large for a link between each two: signed, and passed along a tree."""
