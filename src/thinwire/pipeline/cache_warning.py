"""Warn of a cache of references that grows large although samples do not return."""

from __future__ import annotations

import logging
from collections.abc import Collection

from thinwire.schemes import Scheme
from thinwire.store.references import ROW_OVERHEAD, ReferenceStore

_LOG = logging.getLogger(__name__)
LARGE_BYTES = 256 << 20
#: Even a loader that repacks its rows in each epoch repeats a few by chance.
_FEW = 0.01


class CacheWarning:
    """Looks at the cache of a link once, when it has become large. ``remedy`` turns it off."""

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy
        self._has_looked = False

    def check(self, scheme: Scheme, stores: Collection[ReferenceStore]) -> None:
        """Warn if the ``stores`` are large, and hardly any of their samples was visited twice."""
        nbytes = sum(store.nbytes + ROW_OVERHEAD * len(store) for store in stores)
        if self._has_looked or nbytes < LARGE_BYTES:
            return
        self._has_looked = True
        visits = [reference.version for store in stores for reference in store.references]
        revisited = sum(count > 1 for count in visits)
        if revisited < _FEW * len(visits):
            _LOG.warning(
                "%s has cached %d MB for %d rows, of which %d have returned. If rows don't return "
                "in later epochs either, as with a loader that repacks them, %s saves this memory",
                *(scheme, nbytes // 10**6, len(visits), revisited, self._remedy),
            )
