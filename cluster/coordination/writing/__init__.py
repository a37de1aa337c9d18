"""The work of a key's primary, which queues strong writes and proposes them. Start reading at primary.py."""
