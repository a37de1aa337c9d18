"""What all stages of a write share: the types in which it travels (batch.py), and the places where features attach to
it (hooks.py).
"""
