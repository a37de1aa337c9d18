"""The errors with which a snapshot or a restore stops."""


class Refusal(Exception):
    """A snapshot or a restore cannot continue. The message gives the reason."""


class TooFew(Refusal):
    """Too few members replied to a snapshot or restore request. A retry may succeed once they are back."""
