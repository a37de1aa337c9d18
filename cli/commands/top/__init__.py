"""`top`: how the members are doing, live."""
