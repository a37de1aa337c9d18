"""Code for the commands that read and write keys. Start with requests.py."""
