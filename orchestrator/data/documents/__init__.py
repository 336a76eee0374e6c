"""The text of PDF and Word files, through the libraries of the extra `documents`."""
