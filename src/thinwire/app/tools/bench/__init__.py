"""``thinwire bench``: benchmark codecs against a copy and other libraries, and pipelines."""

OPS = ("encode", "decode", "delta_encode", "delta_decode")
ROW = 1024  # values in a row of the tensors that are coded
