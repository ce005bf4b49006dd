"""A Griffe extension that adapts the SDK's docstrings and structs for mkdocstrings."""

import re
from typing import Final

import griffe

_ROLE: Final = re.compile(r":(?:attr|class|data|exc|func|meth|mod):`([\w.]+)`")
_LITERAL_BLOCK_MARKER: Final = re.compile(r"^::$|(?<=:):$", re.MULTILINE)
_MANUAL_PAGE: Final = re.compile(r"``docs/([\w/-]+)\.md``")
_PARAMETER_KIND_BY_BASE: Final = {
    "msgspec.Struct": griffe.ParameterKind.keyword_only,
    "NamedTuple": griffe.ParameterKind.positional_or_keyword,
}


class SdkReference(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: object) -> None:
        _adapt(pkg)


def _adapt(obj: griffe.Object) -> None:
    if obj.docstring is not None:
        text = _LITERAL_BLOCK_MARKER.sub("", obj.docstring.value)
        text = _MANUAL_PAGE.sub(r"[\1](../\1.md)", text)
        obj.docstring.value = _ROLE.sub(lambda match: _make_link(obj, match[1]), text)
    if isinstance(obj, griffe.Class):
        _add_constructor(obj)
    for member in obj.members.values():
        if isinstance(member, griffe.Object):
            _adapt(member)


def _make_link(scope: griffe.Object, name: str) -> str:
    """Convert the target of a Sphinx role to a link, which stays plain code if the page omits the target."""
    first, dot, rest = name.partition(".")
    try:
        path = scope.resolve(first) + dot + rest
    except griffe.NameResolutionError:
        path = name
    return f'<autoref identifier="{path}" optional>`{name}`</autoref>'


def _add_constructor(cls: griffe.Class) -> None:
    """Add the constructor of a struct or named tuple, so that its signature shows the fields and defaults."""
    kind = _PARAMETER_KIND_BY_BASE.get(str(cls.bases[0])) if cls.bases else None
    if kind is None:
        return
    fields = [
        griffe.Parameter(member.name, annotation=member.annotation, default=member.value, kind=kind)
        for member in cls.members.values()
        if isinstance(member, griffe.Attribute) and "property" not in member.labels
    ]
    parameters = griffe.Parameters(griffe.Parameter("self"), *fields)
    cls.set_member("__init__", griffe.Function("__init__", parameters=parameters))
