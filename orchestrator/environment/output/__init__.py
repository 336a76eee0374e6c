"""What commands write for their user, so that a closed, full or slow output never stops or fails them."""
