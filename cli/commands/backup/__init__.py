"""`kvstore backup` and `kvstore restore`."""
