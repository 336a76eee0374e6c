"""Reads what the clubs of earlier releases have stored.

Release 0.5.0 had notices alone. Release 0.6.0 added these files in `trust/runs/<club>/`, which nothing writes any more:

    charter-, consent-    proposed rules and their signatures: `requests.py`
    approval-             a trustee has admitted a machine: `requests.py`
    contribution-         a member has offered or withdrawn a file: `contributions.py`
    verdict-              the host has accepted or declined it: `contributions.py`
"""
