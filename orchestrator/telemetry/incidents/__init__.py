"""What happened in a run: the events that many participants report, as one incident for each thing that happened."""
