"""An open run on one machine, with a lab, strangers, the public page and an exact control."""
