"""``rollbook login`` succeeds only if later commands can use the login."""

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer

from rollbook_cli.connection.context_file import get_contexts_path, read_contexts
from rollbook_registry.auth.api_server_client import ApiServerClient

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"


@pytest.fixture
async def log_in(cli, start, tmp_path):
    """Start a registry with the given settings and log in to it as the first administrator."""
    (tmp_path / "password").write_text(PASSWORD)
    async with ApiServer().server as server:

        async def run(status, **settings):
            api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
            if settings.get("nacos_auth"):
                settings["nacos_admin_password_file"] = tmp_path / "password"
            registry = await start(api if settings["auth"] == "kubernetes" else None, **settings)
            arguments = registry.url, "-u", "nacos", "--password-file", "-"
            return await cli("login", *arguments, input=PASSWORD, status=status)

        yield run


async def test_a_user_can_log_in_while_logins_are_optional(cli, log_in, tmp_path):
    settings = {"nacos_auth": False, "nacos_admin_password_file": tmp_path / "password"}
    assert "Logged in" in (await log_in(0, auth="kubernetes", **settings)).stdout
    assert (await cli("get", "users", "-o", "name")).stdout == "nacos\n"


async def test_a_user_can_log_in_to_a_registry_in_kubernetes_mode(cli, log_in):
    assert "Logged in" in (await log_in(0, auth="kubernetes", nacos_auth=True)).stdout
    assert (await cli("get", "users", "-o", "name")).stdout == "nacos\n"


@pytest.mark.parametrize(
    ("auth", "nacos_auth", "advice"),
    [("kubernetes", False, "the user does not exist yet"), ("none", True, "--auth users")],
)
async def test_login_fails_if_the_native_api_does_not_accept_the_token(log_in, auth, nacos_auth, advice):
    assert advice in (await log_in(1, auth=auth, nacos_auth=nacos_auth)).stderr
    assert not get_contexts_path().exists()


async def test_a_login_is_not_reported_as_a_rejected_client(cli, start, tmp_path):
    password = tmp_path / "password"
    password.write_text(PASSWORD)
    async with ApiServer().server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        settings = {"nacos_auth": True, "nacos_admin_password_file": password, "service_roles": True}
        registry = await start(api, auth="kubernetes", **settings)
        await cli("login", registry.url, "-u", "nacos", "--password-file", str(password))
        (saved,) = read_contexts().contexts.values()
        headers = {"Authorization": f"Bearer {saved.token}"}
        assert (await registry.request("GET", "/rejections", headers=headers))[1]["rejections"] == []
        await registry.request("GET", "/services")
        assert (await registry.request("GET", "/rejections", headers=headers))[1]["rejections"] != []
