"""Certificates: making them, reading them, following them on disk. All but files.py import `cryptography`."""
