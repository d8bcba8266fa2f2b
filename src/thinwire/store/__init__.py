"""Storage for the references of samples, in RAM and on disk."""

from thinwire.store.background import Background
from thinwire.store.plan import Members, StepVisits, Visit, plan_step
from thinwire.store.reference import Reference, to_signed, to_unsigned
from thinwire.store.references import ReferenceStore
from thinwire.store.slots import SlotFiles
from thinwire.store.tier import Tier
from thinwire.utils.lock import FolderInUseError, FolderLock, is_held

__all__ = [
    "Background",
    "FolderInUseError",
    "FolderLock",
    "Members",
    "Reference",
    "ReferenceStore",
    "SlotFiles",
    "StepVisits",
    "Tier",
    "Visit",
    "is_held",
    "plan_step",
    "to_signed",
    "to_unsigned",
]
