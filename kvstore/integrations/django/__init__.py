"""A cache backend and a session engine for Django (see docs/guides/django.md). Start reading in cache.py.

CACHES = {"default": {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": "file:cache.db"}}
SESSION_ENGINE = "kvstore.integrations.django"
"""

try:
    import django.conf  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        'Django is not installed, and kvstore.integrations.django needs it. Install the "django" extra: run '
        'pip install ".[django]" in a checkout of kvstore.',
        name=error.name,
    ) from error

from kvstore.integrations.django.cache import KvstoreCache
from kvstore.integrations.django.sessions import SessionStore

__all__ = ["KvstoreCache", "SessionStore"]
