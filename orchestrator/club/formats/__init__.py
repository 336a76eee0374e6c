"""What members sign and store: versions, notices and charters."""
