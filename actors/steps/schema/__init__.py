"""What a message class declares about itself: when it is admitted, and how it travels."""
