"""The wire format: message schemas, frames, and their strict parser."""
