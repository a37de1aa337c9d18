"""Keeps a copy of the token table on every member, so that tokens survive any minority of the members.

lease.py has the rules, and copies.py does the I/O. register.py puts each change into force before it is acknowledged.
The table is only bytes here. kvstore/server/auth decodes it.
"""
