"""Who may do what: rights, the tokens that bear them, and the traces of their use. http/access.py asks them."""
