"""What clusters of 3 to 1,000 nodes cost, worked out by the nodes' own code without starting one: docs/scale.md."""
