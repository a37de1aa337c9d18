"""The algorithms for strong and weak writes."""
