"""Validates parsed manifests and converts them to records. This module performs no I/O.

Every ``Problem`` names the field as it is spelled in the manifest, so that the caller can find its line.
"""

import functools
import math
from typing import Any, Final

import msgspec
import msgspec.inspect

from rollbook.errors import (
    ANY_VALUE,
    Problem,
    bad_value,
    missing_value,
    prefix_problem_field,
    problem_from_validation,
)
from rollbook.model.config_details import check_config_details, check_encrypted_data_key
from rollbook.model.configs import check_config_tag, check_gray_clients, check_gray_ips, guess_config_type
from rollbook.model.identifiers import (
    MAX_DATA_ID_LENGTH,
    MAX_PORT,
    check_client_ip,
    check_config_group,
    check_data_id,
    check_namespace,
)
from rollbook.model.records import Override, check_override
from rollbook_cli.manifests.documents import join_field
from rollbook_cli.manifests.schema import (
    API_VERSION,
    KINDS,
    NAMED_KINDS,
    Configuration,
    ExternalInstance,
    GrayRelease,
    InstanceOverride,
    Namespace,
    Record,
    Role,
    ServicePolicy,
    make_settings,
    make_spec,
)
from rollbook_common.api.record_specs import parse_instance_spec, parse_service_spec

_MAX_INTEGER: Final = 2**63 - 1

_ACCEPTED_MANIFEST: Final = "an object with the fields apiVersion, kind and spec"

_REQUIRED_FIELDS: Final = {
    "apiVersion": API_VERSION,
    "kind": f"one of {', '.join(KINDS)}",
    "service": "the name of a service",
    "ip": "an IP address",
    "port": f"a port number up to {MAX_PORT}",
    "instance": "an instance key such as 10.0.0.7:5432",
    "dataId": "the name of a configuration, such as app.yaml",
    "access": "read, write or write-only, or propose for configurations",
}
"""What each required field accepts, for the error that reports it as missing."""


class _Metadata(msgspec.Struct, kw_only=True):
    name: str = ""
    namespace: str = ""


class _Manifest(msgspec.Struct, kw_only=True, rename="camel"):
    """The fields common to all manifests. Unknown fields are ignored, because Kubernetes adds its own."""

    api_version: str
    kind: str
    metadata: _Metadata = msgspec.field(default_factory=_Metadata)
    spec: dict[str, Any] = {}


def parse_manifest(document: Any, *, namespace: str, group: str) -> Record:
    """Validate a manifest and convert it to a record.

    Args:
        document: the parsed YAML or JSON document.
        namespace: the Rollbook namespace to use if the spec does not set one.
        group: the group to use if the spec does not set one.

    Raises:
        Problem: the manifest is invalid. The error names the offending field.
    """
    if not isinstance(document, dict):
        raise Problem("bad_value", f"invalid manifest: must be {_ACCEPTED_MANIFEST}")
    _check_values(document)
    manifest: _Manifest = _convert(_omit_empty_fields(document, _inspect_type(_Manifest)), _Manifest)
    kind = KINDS.get(manifest.kind)
    if manifest.api_version != API_VERSION:
        raise bad_value("apiVersion", manifest.api_version, API_VERSION)
    if kind is None:
        accepted = _REQUIRED_FIELDS["kind"]
        if manifest.kind == "ServiceRegistration":
            accepted += " (a ServiceRegistration selects pods, so apply it with kubectl)"
        raise bad_value("kind", manifest.kind, accepted)
    spec = _omit_empty_fields(manifest.spec, _inspect_type(kind))
    if kind not in NAMED_KINDS:
        # In a custom resource, this field decides the namespace through rules that the CLI cannot see.
        if "namespace" not in spec and manifest.metadata.namespace not in {"", namespace}:
            raise Problem(
                "bad_value",
                f"metadata.namespace is {manifest.metadata.namespace!r}, but the selected namespace is "
                f"{namespace}. Select the same namespace with --namespace, or set spec.namespace",
                field="metadata.namespace",
            )
        spec = {"namespace": namespace, "group": group, **spec}
    elif manifest.metadata.name:
        spec = {**spec, "name": manifest.metadata.name}
    else:
        raise missing_value("metadata.name", f"the name of the {kind.__name__}")
    record: Record = _convert(spec, kind, "spec.")
    check_record(record)
    if isinstance(record, Configuration) and record.type == guess_config_type(record.data_id):
        return msgspec.structs.replace(record, type="")  # so that it equals the record in the registry
    return record


_inspect_type: Final = functools.cache(msgspec.inspect.type_info)


def _omit_empty_fields(value: Any, type_: msgspec.inspect.Type) -> Any:
    """Remove the optional fields that are null, as Kubernetes does. YAML parses an empty field as null."""
    match type_, value:
        case msgspec.inspect.UnionType(types=members), _:
            return functools.reduce(_omit_empty_fields, members, value)
        case msgspec.inspect.ListType(item_type=item_type), list():
            return [_omit_empty_fields(item, item_type) for item in value]
        case msgspec.inspect.DictType(value_type=item_type), dict():
            return {key: _omit_empty_fields(item, item_type) for key, item in value.items()}
        case msgspec.inspect.StructType(fields=fields), dict():
            value = dict(value)
            for field in fields:
                name = field.encode_name
                if value.get(name) is not None:
                    value[name] = _omit_empty_fields(value[name], field.type)
                # An unset template variable leaves a field null. If the default is "*", removing the field
                # would widen a grant to everything, so keep the null and let validation reject it.
                elif not field.required and field.default != "*":
                    value.pop(name, None)
    return value


def _convert(value: Any, type_: type[Any], prefix: str = "") -> Any:
    try:
        return msgspec.convert(value, type_)
    except msgspec.ValidationError as error:
        problem = prefix_problem_field(prefix, problem_from_validation(error, type_))
    accepted = _REQUIRED_FIELDS.get(problem.field.rpartition(".")[2])
    if accepted and problem.accepted == ANY_VALUE:
        raise Problem("bad_value", f"{problem.detail}: must be {accepted}", field=problem.field)
    raise problem


def _check_values(document: dict[Any, Any]) -> None:
    """Reject the values that YAML and JSON can express but a request to the registry cannot."""
    pending: list[tuple[str, Any]] = [("", document)]
    while pending:
        field, value = pending.pop()
        accepted = ""
        match value:
            case dict() if not all(isinstance(key, str) and _is_unicode(key) for key in value):
                accepted = "an object whose keys are strings; put keys such as 1, yes or on in quotes"
            case dict():
                items = ((join_field(field, key), item) for key, item in value.items())
                # Other tools' fields, such as status and metadata.labels, are not sent to the registry.
                pending += (item for item in items if _is_interpreted(item[0]))
            case list():
                pending += ((f"{field}[{n}]", item) for n, item in enumerate(value))
            case str() if not _is_unicode(value):
                accepted = "valid Unicode, without unpaired surrogates such as \\ud800"
            case int() if abs(value) > _MAX_INTEGER:
                accepted = "a number of at most 18 digits, or a string in quotes"
            case float() if not math.isfinite(value):
                accepted = "a finite number, or a string in quotes"
            case set() | tuple():
                accepted = "a list or an object, not a YAML set or ordered map"
        if accepted:
            raise Problem("bad_value", f"invalid {field or 'manifest'}: must be {accepted}", field=field)


def _is_interpreted(field: str) -> bool:
    return field.startswith("spec.") or field in {"apiVersion", "kind", "metadata", "metadata.name", "spec"}


def _is_unicode(text: str) -> bool:
    try:
        return text.isascii() or bool(text.encode())
    except UnicodeEncodeError:
        return False


def check_record(record: Record) -> None:
    """Validate a record locally, so that errors are found before anything is sent to the registry."""
    match record:
        case ExternalInstance():
            parse_instance_spec(make_spec(record))
        case ServicePolicy():
            make_settings(record)
        case InstanceOverride():
            parse_service_spec(make_spec(record))
            override = Override(
                enabled=record.enabled, weight=record.weight, metadata=record.metadata, reason=record.reason
            )
            check_override(override, "spec.")
        case Namespace():
            check_namespace(record.name, "metadata.name")
        case Role():
            if not _is_path_segment(record.name):
                raise bad_value("metadata.name", record.name, "the name of a role, such as orders-team")
        case Configuration() | GrayRelease():
            _check_configuration(record)


def _check_configuration(record: Configuration | GrayRelease) -> None:
    check_namespace(record.namespace, "spec.namespace")
    check_config_group(record.group, "spec.group")
    if not _is_path_segment(record.data_id):
        check_data_id(record.data_id, "spec.dataId")
    check_encrypted_data_key(record.encrypted_data_key, "spec.encryptedDataKey")
    if isinstance(record, Configuration):
        check_config_details(make_spec(record), "spec.")
        return
    if bool(record.ips or record.clients) == bool(record.tag):
        raise Problem("bad_value", "spec must set exactly one of ips and tag", field="spec")
    if record.tag:
        check_config_tag(record.tag, "spec.tag")
    for n, ip in enumerate(record.ips):
        check_client_ip(ip, f"spec.ips[{n}]")
    check_gray_ips(record.ips, "spec.ips")
    check_gray_clients(record.clients, "spec.clients")


def _is_path_segment(name: str) -> bool:
    """Return whether a name can be sent in a URL. The registry checks the remaining rules in the dry run."""
    return name not in {"", ".", ".."} and "/" not in name and len(name) <= MAX_DATA_ID_LENGTH
