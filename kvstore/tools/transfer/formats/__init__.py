"""Reads keys and values from one file, in constant memory.

Start reading at `detection.py`, which chooses a reader. Each reader is a generator that takes a `TextSource` and yields
a `Record` for each key. It yields an `InvalidInput` for a bad record after which it can continue, and raises one if the
rest of the file cannot be read.
"""
