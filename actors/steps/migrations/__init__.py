"""What the step protocol has to know to continue from the decisions of earlier releases."""
