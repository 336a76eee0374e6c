"""The rules that every world of the step protocol must keep, and the exact model that checks them."""
