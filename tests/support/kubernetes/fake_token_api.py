"""Issues service account tokens and fakes the Kubernetes discovery, JWKS, TokenReview, and core endpoints."""

import asyncio
import json
import time

import jwt
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

ISSUER = "https://kubernetes.default.svc.cluster.local"


class Key:
    def __init__(self, kid: str) -> None:
        self.kid = kid
        self.private = rsa.generate_private_key(public_exponent=65537, key_size=2048)

    def public(self) -> dict:
        return {**json.loads(RSAAlgorithm.to_jwk(self.private.public_key())), "kid": self.kid, "use": "sig"}

    def token(
        self, *, uid="u", pod="orders-1", account="shop/default", expires=3600.0, audience="rollbook",
        issuer=ISSUER, kid=None, now=None, drop=(), algorithm="RS256",
    ) -> str:  # fmt: skip
        """Return a signed token in the format of a projected service account token."""
        namespace, name = account.split("/")
        now = time.time() if now is None else now
        claims = {
            "aud": [audience],
            "exp": int(now + expires),
            "iat": int(now),
            "iss": issuer,
            "sub": f"system:serviceaccount:{namespace}:{name}",
            "kubernetes.io": {
                "namespace": namespace,
                "serviceaccount": {"name": name, "uid": "account-uid"},
                **({"pod": {"name": pod, "uid": uid}} if uid else {}),
            },
        }
        for claim in drop:
            del claims[claim]
        return jwt.encode(claims, jwt.Key.load(self.private, algorithm), headers={"kid": kid or self.kid})


class ApiServer:
    """A fake API server. Set its attributes to inject faults."""

    def __init__(self, *keys: Key) -> None:
        self.keys = [k.public() for k in keys]
        self.keys_broken = False
        self.reviews_broken = False
        self.silent = False
        """Whether discovery and pod requests hang without a response."""
        self.issuer = ISSUER
        self.known: dict[str, dict] = {}
        """The result of TokenReview for each token."""
        self.pods: dict[str, dict] = {}
        """The pods by ``namespace/name``."""
        self.namespaces: set[str] | None = None
        """The names of the Kubernetes namespaces, or ``None`` if reading them is forbidden."""
        self.pod_reads = 0
        self.reads = 0
        self.reviewed: list[dict] = []
        app = web.Application()
        app.add_routes(
            [
                web.get("/.well-known/openid-configuration", self._discovery),
                web.get("/openid/v1/jwks", self._jwks),
                web.get("/api/v1/namespaces/{namespace}/pods/{name}", self._pod),
                web.get("/api/v1/namespaces/{name}", self._namespace),
                web.post("/apis/authentication.k8s.io/v1/tokenreviews", self._review),
            ]
        )
        self.server = TestServer(app)

    @property
    def url(self) -> str:
        return str(self.server.make_url("")).rstrip("/")

    async def _discovery(self, _):
        self.reads += 1
        if self.silent:
            await asyncio.Event().wait()
        if self.keys_broken:
            return web.json_response({"reason": "Forbidden", "message": "no"}, status=403)
        return web.json_response({"issuer": self.issuer, "jwks_uri": "elsewhere"})

    async def _jwks(self, _):
        return web.json_response({"keys": self.keys}, content_type="application/jwk-set+json")

    async def _pod(self, request):
        self.pod_reads += 1
        if self.silent:
            await asyncio.Event().wait()
        pod = self.pods.get("{namespace}/{name}".format_map(request.match_info))
        return web.json_response(pod or {"reason": "NotFound", "message": "no"}, status=200 if pod else 404)

    async def _namespace(self, request):
        if self.namespaces is None:
            return web.json_response({"reason": "Forbidden", "message": "no"}, status=403)
        if request.match_info["name"] not in self.namespaces:
            return web.json_response({"reason": "NotFound", "message": "no"}, status=404)
        return web.json_response({"metadata": {"name": request.match_info["name"]}})

    async def _review(self, request):
        body = await request.json()
        self.reviewed.append(body)
        if self.reviews_broken:
            return web.json_response({"reason": "InternalError", "message": "no"}, status=500)
        status = self.known.get(body["spec"]["token"], {"authenticated": False, "error": "unknown token"})
        return web.json_response({**body, "status": status})


def make_token_review_status(*, uid="u", account="shop:default", audiences=("rollbook",)) -> dict:
    """Return a successful TokenReview's status."""
    return {
        "authenticated": True,
        "audiences": list(audiences),
        "user": {
            "username": f"system:serviceaccount:{account}",
            "extra": {"authentication.kubernetes.io/pod-uid": [uid]},
        },
    }
