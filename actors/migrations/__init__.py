"""What participants still have to know of the formats that earlier releases have stored."""
