"""What a run needs if strangers contribute: bounds on their claims, a judge of faults, and flowing rounds."""
