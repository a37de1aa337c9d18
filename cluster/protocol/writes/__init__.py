"""The algorithms for strong and weak writes. Start with proposer.py, and then read weak_write.py."""
