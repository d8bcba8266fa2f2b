"""One-line faults that give silently wrong results, and the short tests that have to catch them.

``table`` lists the faults, ``planting`` runs tests on a faulty copy of the source, and ``suite``
does that for each fault. ``test_table`` is a short test, and keeps the table true.
"""
