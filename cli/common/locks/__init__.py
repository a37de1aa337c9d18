"""Code that `lock` and `elect` share. Start with requests.py."""
