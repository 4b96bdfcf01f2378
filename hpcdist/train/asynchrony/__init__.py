"""Parameter-server training with configurable synchronization, from fully synchronous to fully asynchronous.

The parameters are split into partitions ("parts" in the code), each owned by one server rank. Workers send updates; a
server merges them into a new version of the partition and replies. This package is experimental.
"""
