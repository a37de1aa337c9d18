"""Measures the latency and the staleness of each consistency level: `kvstore loadtest --profile levels`.

The method is that of "Probabilistically Bounded Staleness" (VLDB 2012): a user writes its own key at one node, waits,
and reads the key at another node. Only this process's clock is used.
"""
