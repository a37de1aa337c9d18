"""The error with which the gateway rejects a request."""


class GatewayError(Exception):
    """An error response with an HTTP status and a plain-text message.

    Consul's clients retry only status 500, and recognise some errors by the beginning of their message. The gateway
    therefore uses Consul's status and wording wherever Consul has the same error.
    """

    def __init__(self, status: int, message: str, headers: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers
