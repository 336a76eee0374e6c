"""What a run learns for its tokens: a scaling law, and the price of whatever saves bytes."""
