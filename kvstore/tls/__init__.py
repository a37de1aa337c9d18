"""Certificate utilities that the server, the client and the CLI share. Both modules import `cryptography`.

pem.py reads certificates and private keys from files. authority.py implements the small CA behind `kvstore certs`.
"""
