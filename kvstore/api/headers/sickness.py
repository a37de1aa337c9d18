"""How a sick member tells its clients to use another node."""

SICK = "KV-Sick"
"""The response header of a sick member while most other members are better. Its value is the cause."""
