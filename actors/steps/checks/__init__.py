"""Checking work: signed answers, twins that compute them again, and convictions. See docs/checking_work.md."""
