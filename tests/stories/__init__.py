"""Seeded stories of a user who fine-tunes a tiny model, in which each record is accounted for.

    python -m tests.stories dry 0 2000    draws the batches of the seeds 0 to 1999, without a model
    python -m tests.stories whole 0 100   types their commands, with processes
    python -m tests.stories whole 17      shows the story of seed 17, and keeps its folder
    python -m tests.stories asking 0 20   asks a run, its exports and its continuation in all ways

A seed draws a model with a real chat template, data, settings, machines and later commands. Each
message, and each line of a document, ends with a mark: a token that occurs nowhere else. So the
targets of the steps tell how often it was trained. A dry story has the data of the whole one.

``choices`` draws a story, ``models`` and ``files`` write its ``inputs``, and ``dry`` or
``commands`` run it, with the ``taps`` that fill its ``log``. ``ledger``, ``refusals``,
``references`` and ``questions`` judge it, and ``sequels``, ``asking`` and ``independence``, with
its ``edits`` of the base, have the later commands. ``play`` joins all these.
"""
