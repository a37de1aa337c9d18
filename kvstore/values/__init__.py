"""The data types of the client API. Other packages import them from here.

results.py and history.py have what calls return, operations.py has the operations of batches and transactions, and
arguments.py has the types of common arguments. All classes are immutable, compare by their contents, and can be passed
to other threads and processes.
"""

# ruff: noqa: F403 - A list of the names would have to be kept in step with the modules.
from kvstore.values import fences as fences  # The pickles of its classes need it loaded together with Fence.
from kvstore.values.arguments import *
from kvstore.values.history import *
from kvstore.values.json_decoding import *
from kvstore.values.operations import *
from kvstore.values.operations import AtomicUpdate as AtomicUpdate
from kvstore.values.operations import BatchStep as BatchStep
from kvstore.values.operations import PartialUpdate as PartialUpdate
from kvstore.values.operations import TxnStep as TxnStep
from kvstore.values.results import *
