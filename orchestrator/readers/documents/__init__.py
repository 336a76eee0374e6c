"""The text of PDF and Word files, through the libraries of the extra `documents`.

The text is taken without the running heads and page numbers that can be recognised.
"""
