"""`kvstore cluster`: changes of the members."""
