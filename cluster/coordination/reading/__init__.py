"""The read path: reads of single keys, key listings, read repair and replica inspection. Start at key_reader.py."""
