"""Records that limit what a version without encryption can do with an encrypted store in etcd.

Such a version refuses an encrypted SQLite database because of its schema version. It has no equivalent check
for etcd, and no record can make it exit: it catches every error from decoding or applying a record, and it
replaces a local copy that it cannot open. Two other mechanisms stop it: it cannot lock a data directory that
this version has used (see ``directory_lock``), and it never becomes ready while a replica of this version is
serving (see ``DistroProtocol._check_hello``). The guard is for an older registry that has a new data
directory and no such peers. It starts, and treats each encrypted value as a corrupted record.

That registry cannot do much harm, because record keys remain readable. Reading or publishing an existing
configuration fails with 503, so clients keep their cached copies, and no user can log in. However, if the
store has no users, any client could create the first administrator. That account would be stored in
plaintext, so it would still work once a newer version serves the configurations again.

The guard closes this gap. Older versions count every key that starts with ``user/`` as an existing user, even
if they cannot decode it. The rest of the key is not a valid username, so it cannot collide with a real user
and no API can delete it. It doubles as the explanation for the operator, because older versions log the key
of each unreadable record.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

GUARD_RECORDS: Final[Mapping[str, bytes]] = {
    "user/.the records are encrypted; upgrade Rollbook, and disable encryption before you roll back": b"{}",
}
