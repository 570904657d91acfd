"""The format of a cluster determines which of the library's records may appear in values and checkpoints.

Every cluster begins with the format ``OLDEST_FORMAT``. ``upgrade()`` raises the format with a chosen record, but only after each
member has said that it knows the new format (rule 38). A node writes nothing in a newer format than that of its cluster. So
each node can go back to the older release until the format is raised. A cluster whose first members knew a newer format has
nothing to go back to. It raises the format by itself, as soon as a call or a typed class needs that.
"""

from typing import Final

#: The oldest and the newest format that this build knows. Format 6 adds no record: see ``group_names.ANY_NAME_FORMAT``.
#: Format 7 adds shared leases, and frames in the outcomes of failed commands. Format 8 adds recorded backfills and purges.
OLDEST_FORMAT: Final = 5
NEWEST_FORMAT: Final = 8
