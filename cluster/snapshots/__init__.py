"""The whole cluster as it was at one moment, and the way back from there: docs/protocol.md#snapshots."""
