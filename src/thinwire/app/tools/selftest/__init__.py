"""``thinwire selftest``: whether this machine gives the reference bytes, and trains on its GPU."""
