"""The public import path for recording and checking a history. The implementation is in `kvstore.tools.verify`."""
