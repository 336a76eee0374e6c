"""How members of a large mesh reach each other without a link between each two of them."""
