"""Implements Consul's keys, sessions, locks and transactions with the calls of the kvstore client."""
