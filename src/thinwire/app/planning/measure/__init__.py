"""Measures stages, links, codecs and machines, for ``doctor``, ``plan``, ``--arrange`` and
``auto`` alike.

* ``compute`` times a stage, in ``time_stage``.
* ``link`` times a link, in ``measure_link`` or ``measure_sustained_link``, or briefly in
  ``probe_link``.
* ``network`` pings all pairs of ranks, and chooses the links to time, in ``NetworkSurvey``.
* ``coding`` times the codecs of an edge, in ``measure_coding``.
* ``timing`` times each block of a model whose weights are not loaded.
* ``survey`` measures all machines of a run that is being arranged.
* ``machine`` collects the facts about a machine, and ``findings`` names the problems in them.
"""
