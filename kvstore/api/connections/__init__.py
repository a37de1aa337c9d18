"""The rules for client connections that all of kvstore's HTTP servers share."""
