"""An open run in virtual time: founders, contributors of whom most are one person, and an owner who steers."""
