"""Published clients of OpenAI's API, used against ``thinwire serve`` as their manuals show.

Each file ``with_*`` is the program of one client. It runs in the environment ``build/clients``,
which has no thinwire, and its functions do what ``errands`` describes. ``suite`` calls them.
"""
