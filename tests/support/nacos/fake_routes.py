"""Maps HTTP routes and gRPC request types to the methods of the fake Nacos server."""

ROUTES = {}
RPCS = {}


class RejectedError(Exception):
    """Carries the error code and the message of a failed request."""


def route(*routes):
    """Handle routes such as ``GET /v1/ns/service``. The method receives the query and form parameters."""

    def decorate(method):
        ROUTES.update(dict.fromkeys(routes, method))
        return method

    return decorate


def rpc(*types):
    """Handle gRPC requests of these types. The method receives the connection and the body."""

    def decorate(method):
        RPCS.update(dict.fromkeys(types, method))
        return method

    return decorate
