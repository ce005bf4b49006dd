"""``/openapi.json`` describes exactly the served routes."""

import re

import msgspec
import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

from rollbook.errors import HTTP_STATUS_BY_CODE
from rollbook_registry.api.declarations.openapi import build_openapi_document
from rollbook_registry.api.declarations.parameters import NAMESPACE
from rollbook_registry.api.declarations.route_types import (
    RequestBody,
    ResponseSpec,
    RouteAccess,
    collect_routes,
    fast_path_for,
    route,
)

pytestmark = pytest.mark.slow


@pytest.fixture
async def description(registry):
    status, body, headers = await registry.request("GET", "/openapi.json")
    assert (status, headers["Content-Type"]) == (200, "application/json")
    return body


def operations(description):
    for path, item in description["paths"].items():
        for method, operation in item.items():
            yield path, method, operation


def resolve_ref(description, schema):
    while "$ref" in schema:
        node = description
        for step in schema["$ref"].removeprefix("#/").split("/"):
            node = node[step]
        schema = node
    return schema


@pytest.mark.thorough
async def test_document_is_valid_openapi(description):
    OpenAPIV31SpecValidator(description).validate()
    assert description["openapi"] == "3.1.0"


async def test_document_describes_exactly_the_served_routes(registry, description):
    served = {
        (resource.canonical, each.method.lower())
        for resource in registry.server.application.router.resources()
        for each in resource
        # The document does not cover the Nacos API, its relay, or the console.
        if each.method not in {"HEAD", "*"} and not resource.canonical.startswith(("/nacos", "/relay"))
    }
    assert served == {(path, method) for path, method, _ in operations(description)}


async def test_allow_header_lists_exactly_the_documented_methods(registry, description):
    for path, item in description["paths"].items():
        where = path.replace("{key}", "10.0.0.1:80").replace("{service}", "orders")
        where = where.replace("{namespace}", "test")
        status, body, headers = await registry.request("OPTIONS", where)
        assert (status, body["code"]) == (405, "method_not_allowed")
        assert set(headers["Allow"].lower().split(",")) - {"head"} == set(item), path


async def test_path_parameters_are_described(description):
    for path, method, operation in operations(description):
        named = {p["name"] for p in operation.get("parameters", ()) if p["in"] == "path"}
        assert named == set(re.findall(r"{(\w+)}", path)), (method, path)


async def test_an_empty_query_parameter_is_rejected_unless_its_schema_allows_it(registry, description):
    urls = [
        f"{re.sub(r'{[^}]+}', 'orders', path.replace('{key}', '10.0.0.1:80'))}?{parameter['name']}="
        for path, method, operation in operations(description)
        for parameter in operation.get("parameters", ())
        if (method, parameter["in"]) == ("get", "query")
        and not Draft202012Validator(parameter["schema"]).is_valid("")
    ]
    assert "/timeline?limit=" in urls
    assert [url for url in urls if (await registry.request("GET", url))[0] != 400] == []


async def test_operations_have_summaries_and_unique_ids(description):
    names = [operation["operationId"] for _, _, operation in operations(description)]
    assert len(set(names)) == len(names)
    for path, method, operation in operations(description):
        assert operation["summary"], (method, path)
        assert all(p["description"] for p in operation.get("parameters", ()))
        assert all(r["description"] for r in operation["responses"].values())


async def test_error_codes_match_their_status(description):
    shown = set()
    for path, method, operation in operations(description):
        for status, response in operation["responses"].items():
            problem = response.get("content", {}).get("application/problem+json")
            if problem is not None:
                codes = problem["schema"]["allOf"][1]["properties"]["code"]["enum"]
                assert {int(HTTP_STATUS_BY_CODE[code]) for code in codes} == {int(status)}, (method, path)
                assert set(problem["examples"]) == set(codes)
                shown.update(codes)
            else:
                assert int(status) < 400 or path in {"/healthz", "/readyz"}
    assert {"bad_value", "unknown_instance", "lease_ended", "pod_gone", "not_ready", "forbidden"} <= shown


async def test_components_are_used(description):
    text = msgspec.json.encode(description).decode()
    for name in description["components"]["schemas"]:
        assert f'"#/components/schemas/{name}"' in text


async def test_only_writes_and_configurations_need_authentication(description):
    for path, method, operation in operations(description):
        needed = method != "get" or path.startswith(
            ("/session", "/config", "/roles", "/users", "/permissions")
        )
        assert ("security" in operation) is needed, (method, path)
        assert ("401" in operation["responses"]) is needed


async def test_limits_match_the_code(description):
    sizes = {p["name"]: p["schema"] for p in description["paths"]["/services"]["get"]["parameters"]}
    assert (sizes["size"]["minimum"], sizes["size"]["maximum"]) == (1, 1000)
    body = description["components"]["schemas"]["InstanceBody"]["properties"]
    assert (body["port"]["minimum"], body["port"]["maximum"]) == (0, 65535)
    assert body["weight"]["maximum"] == 10000
    assert body["metadata"]["maxProperties"] == 1024


class Thing(msgspec.Struct):
    """A thing."""

    name: str


class ThingsApi:
    @route(
        "POST",
        "/things",
        ResponseSpec(201, "It is made.", type=list[Thing], example=[Thing("x")]),
        parameters=(NAMESPACE,),
        body=RequestBody(type=Thing, description="The thing.", example={"name": "x"}),
        access=RouteAccess.AUTHENTICATED,
        extra_error_codes=("limit_reached",),
    )
    async def make_thing(self, request, values):
        """Make a thing.

        More about it.
        """
        raise NotImplementedError

    @route("GET", "/things", ResponseSpec(200, "The things.", type=list[Thing]))
    async def list_things(self, request, values):
        """List the things."""
        raise NotImplementedError

    @fast_path_for(list_things)
    def make_list_handler(self, values):
        raise NotImplementedError


def test_routes_are_bound_to_their_object_in_the_order_of_its_methods():
    first, second = ThingsApi(), ThingsApi()
    assert [(each.handler, each.make_fast_path_handler) for each in collect_routes(first, second)] == [
        (first.make_thing, None),
        (first.list_things, first.make_list_handler),
        (second.make_thing, None),
        (second.list_things, second.make_list_handler),
    ]


def test_new_route_is_described_automatically():
    described = build_openapi_document(collect_routes(ThingsApi()))
    OpenAPIV31SpecValidator(described).validate()
    operation = described["paths"]["/things"]["post"]
    assert (operation["operationId"], operation["summary"]) == ("make_thing", "Make a thing")
    assert operation["description"] == "More about it."
    assert set(operation["responses"]) == {
        "201",
        "400",
        "401",
        "403",
        "408",
        "413",
        "429",
        "431",
        "500",
        "503",
    }
    created = operation["responses"]["201"]["content"]["application/json"]
    assert created["example"] == [{"name": "x"}]
    assert resolve_ref(described, created["schema"]["items"])["description"] == "A thing."
