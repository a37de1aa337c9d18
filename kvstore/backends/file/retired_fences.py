"""The row of a shared file that says which fencing tokens are retired (backends/forgetting.py)."""

from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

_KEY = REGISTER_PREFIX + b"retired-below"


def read_retired_below(file: ReadTransaction) -> int:
    return int(file.register(_KEY).value or 0)


def retire_below(file: WriteTransaction, fence: int) -> int:
    """Raise the stored number to `fence` unless it is higher, and return it."""
    if (stored := read_retired_below(file)) < fence:
        file.put_register(_KEY, RegisterRow(b"%d" % fence))
    return max(stored, fence)
