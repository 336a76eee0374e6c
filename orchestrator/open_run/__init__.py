"""The extension for runs that strangers may join: admission, contributors and the public page."""
