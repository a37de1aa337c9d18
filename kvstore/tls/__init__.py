"""Certificates: making them, reading them, and following them on disk. Imported only where TLS is asked for."""
