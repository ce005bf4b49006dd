"""Configurations of the size and style that Spring teams keep: 300 lines, Chinese comments, and CRLF."""

PROD = "5c1f0b7e-93d2-4a61-8f07-2b6d4e9a1c35"
TEST = "e07a4c19-6b3f-4d85-a2c0-91f7d3b8e642"
PASSWORD = "Winter#Tea42"


def make_yaml(service="orders", *, line_end="\n", extra=""):
    routes = "".join(
        f"        # 第 {n} 条路由\n"
        f"        - id: {service}-{n}\n"
        f"          uri: lb://backend-{n}\n"
        "          predicates:\n"
        f"            - Path=/api/{n}/**\n"
        "          filters:\n"
        "            - StripPrefix=1\n"
        for n in range(40)
    )
    text = (
        "# 服务端口\nserver:\n  port: 8080\n"
        f"spring:\n  application:\n    name: {service}\n  cloud:\n    gateway:\n      routes:\n{routes}"
        "  # 缓存配置\n  redis:\n    host: redis.shop.svc\n    port: 6379\n"
        f"    password: {PASSWORD}\n    lettuce:\n      pool:\n        max-active: 8\n{extra}"
        "logging:\n  level:\n    root: info\n"
    )
    return text.replace("\n", line_end)


async def fill_with_environments(registry, services=("orders", "stock")):
    """Create `test` with CRLF, and `prod` with LF and without the Redis timeout."""
    for namespace, title, options in (
        (TEST, "test", {"line_end": "\r\n", "extra": "    timeout: 3s\n"}),
        (PROD, "prod", {}),
    ):
        await registry.request("PUT", f"/namespaces/{namespace}", json={"title": title})
        for service in services:
            content = make_yaml(service, **options).encode()
            await registry.request("PUT", f"/configs/{service}.yaml?namespace={namespace}", data=content)
