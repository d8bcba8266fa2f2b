"""Arranges a run on machines: for ``thinwire plan``, ``--arrange auto`` and ``thinwire finetune``.

* ``sites`` describes the machines and their network, and reads them from a file.
* ``nearness`` finds the machines that are near each other, and estimates untimed links.
* ``candidates`` defines an arrangement, and the choices that the user has fixed.
* ``balancing`` gives each device of a layout its blocks and samples.
* ``cuts`` divides the blocks among the stages for it.
* ``search`` tries the layouts, and finds the fastest arrangement.
* ``fitting`` chooses the dtype with which a run fits, and the schemes to try.
* ``layout`` remembers what a user has decided, for a run whose machines change.
* ``again`` chooses the arrangement of such a run.
* ``described`` prepares the search for ``thinwire plan``.
* ``report`` puts the results into words, a table and JSON.
"""
