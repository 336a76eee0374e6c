"""What keeps programs working that were written for earlier releases."""
