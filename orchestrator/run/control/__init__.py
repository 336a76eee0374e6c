"""Commands to a run that is under way: connecting to it, and the orders that its owner signs."""
