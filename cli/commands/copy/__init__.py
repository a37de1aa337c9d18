"""`kvstore copy`."""
