"""The data types of the client API. Other packages import them from here.

results.py has what calls return, operations.py has the operations of batches and transactions, and arguments.py has the
types of common arguments. All classes are immutable, compare by their contents, and can be passed to other threads and
processes.
"""

from kvstore.values.arguments import Consistency, Count, Data, Duration, Fence, Fencing
from kvstore.values.json_decoding import ANY_JSON, Decoded, decode_json
from kvstore.values.operations import (
    Append,
    AtomicUpdate,
    Compare,
    Delete,
    Get,
    GetSet,
    Incr,
    Operation,
    Put,
    Touch,
    TxnStep,
)
from kvstore.values.results import (
    Decision,
    Entry,
    EntryWithValue,
    Holder,
    Leader,
    ListPage,
    LockInfo,
    LockInfos,
    LockLease,
    MaybeVersioned,
    Receipt,
    Value,
    Versioned,
    Written,
    common_prefix_entry,
)

__all__ = [
    "ANY_JSON",
    "Append",
    "AtomicUpdate",
    "Compare",
    "Consistency",
    "Count",
    "Data",
    "Decision",
    "Decoded",
    "Delete",
    "Duration",
    "Entry",
    "EntryWithValue",
    "Fence",
    "Fencing",
    "Get",
    "GetSet",
    "Holder",
    "Incr",
    "Leader",
    "ListPage",
    "LockInfo",
    "LockInfos",
    "LockLease",
    "MaybeVersioned",
    "Operation",
    "Put",
    "Receipt",
    "Touch",
    "TxnStep",
    "Value",
    "Versioned",
    "Written",
    "common_prefix_entry",
    "decode_json",
]
