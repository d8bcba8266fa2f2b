"""Sealed links: TLS under the key of a run, over connections that may break and are made anew.

``link`` keeps messages in order across connections, ``dialling`` makes these, ``node`` has all
links of a rank, and ``transport`` and ``group`` offer them to thinwire and to torch.
"""
