"""Decides which of the two service names of a Dubbo interface to report.

The current name is ``providers:INTERFACE:VERSION:GROUP``, even if the version or the group is empty. The
legacy name, which early releases of Dubbo 2.7 register, omits the empty parts and their colons. A consumer
subscribes to both names if ``nacos.subscribe.legacy-name`` is true, which is the default in older releases.
It merges their instances, so it needs only one of the names.
"""

from collections.abc import Callable

from rollbook.model.identifiers import ServiceKey


def list_substitutes(
    key: ServiceKey, is_known: Callable[[ServiceKey], bool], is_available: Callable[[ServiceKey], bool]
) -> list[ServiceKey]:
    """Return the other names of an interface that take precedence over ``key``.

    An available name takes precedence over an unavailable one, and a name that has been registered takes
    precedence over one that has not. If neither name has been registered, the current name takes precedence.
    """
    match key.name.split(":"):
        case ["providers", interface, version, group] if not (version and group):
            is_legacy, names = False, [":".join(filter(None, ("providers", interface, version, group)))]
        case ["providers", interface]:
            is_legacy, names = True, [f"providers:{interface}::"]
        case ["providers", interface, part] if part:  # The last part can be either a version or a group.
            is_legacy, names = True, [f"providers:{interface}:{part}:", f"providers:{interface}::{part}"]
        case _:
            return []
    if is_available(key):
        return []
    others = [key._replace(name=name) for name in names]
    if is_known(key):
        return [other for other in others if is_available(other)]
    return [other for other in others if is_legacy or is_known(other)]
