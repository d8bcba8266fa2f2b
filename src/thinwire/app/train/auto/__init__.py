"""``auto``: links and stages are measured, and the bits for each link chosen."""
