"""The public import path for authors of third-party engines. The implementation is in `kvstore.backends.engines`."""
