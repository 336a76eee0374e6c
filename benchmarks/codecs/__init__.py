"""The study of what codecs at the boundaries between stages cost in loss."""
