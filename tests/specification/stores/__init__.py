"""The stores that the machine runs on, and the environments that supply their time and their network."""
