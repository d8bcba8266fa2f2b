"""Answers with a trained model: ``thinwire generate``, ``chat`` and ``serve``.

``generate`` is the job of the ranks. Their prompts come from the command line, from a
``conversation``, or from the HTTP server in ``serving/``.
"""
