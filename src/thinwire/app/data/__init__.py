"""Finds data files, detects their formats from their content, and reads them into rows.

``files`` finds them in folders, in archives and by patterns. ``tables`` reads each into a ``Table``
or a ``Document``. ``splits`` maps names to splits. ``column_detection`` finds the roles of a
table's columns. ``records`` turns rows into training records: a text or a conversation, and its
label.
"""
