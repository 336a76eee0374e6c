"""What users do with tickets: print them, join with them, and renew or revoke them."""
