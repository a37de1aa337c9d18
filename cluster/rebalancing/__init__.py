"""Members that change: who decides the next topology, and how partitions get to their new replicas."""
