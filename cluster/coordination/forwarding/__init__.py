"""Takes a strong write from its coordinator to the key's primary, and moves that role between nodes.

Start with forwarder.py. early_replies.py and joint_confirmation.py save round trips between sites.
"""
