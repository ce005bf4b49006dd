from tests.support.nacos.fixtures import fake_nacos, nacos, real_nacos_address  # noqa: F401
