"""``thinwire check``: test a codec, scheme, exchange or optimizer against all requirements."""
