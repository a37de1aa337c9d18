"""How each member has been doing in the last seconds, and which one is slow."""
