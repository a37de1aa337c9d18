"""Keeps code that handles OSError from swallowing an application's time limit."""


def raise_if_interruption(error: BaseException) -> None:
    """Raise the error again if it is a TimeoutError that a signal handler raised.

    TimeoutError is a subclass of OSError. One that comes from a system call has an error number.
    """
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error
