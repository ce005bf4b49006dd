"""Names the action of a form that is denied before the console calls the native API.

The calls themselves are audited by `ApiCaller`. A form that makes no call changes nothing.
"""

import re
from typing import Final
from urllib.parse import unquote

from rollbook_registry.api.serving.auditing import format_target
from rollbook_registry.auth.audit import AuditedRequest

_SERVICE: Final = "services/{namespace}/{group}/{service}"
_INSTANCE: Final = _SERVICE + "/instances/{key}"
_CONFIG: Final = "configs/{namespace}/{group}/{dataId}"

FORM_ACTIONS: Final = {
    "register": "instance.register",
    f"{_INSTANCE}/edit": "instance.register",
    f"{_INSTANCE}/offline": "instance.offline",
    f"{_INSTANCE}/online": "instance.online",
    f"{_INSTANCE}/offline/all": "instance.offline",
    f"{_INSTANCE}/online/all": "instance.online",
    f"{_INSTANCE}/override": "instance.override",
    f"{_INSTANCE}/override/delete": "instance.reset",
    f"{_INSTANCE}/remove": "instance.remove",
    "new-service": "service.write",
    f"{_SERVICE}/settings": "service.write",
    f"{_SERVICE}/settings/split": "service.write",
    f"{_SERVICE}/settings/clusters/{{cluster}}": "service.write",
    f"{_SERVICE}/settings/delete": "service.delete",
    f"{_SERVICE}/dismiss": "outage.dismiss",
    "new-namespace": "namespace.write",
    "namespaces/{namespace}": "namespace.write",
    "namespaces/{namespace}/delete": "namespace.delete",
    "new-user": "user.write",
    "users/{username}": "user.write",
    "users/{username}/password": "user.write",
    "users/{username}/delete": "user.delete",
    "users/{name}/logout": "user.logout",
    "new-role": "role.write",
    "roles/{role}": "role.write",
    "roles/{role}/delete": "role.delete",
    "import-configs": "config.batch",
    "delete-configs": "config.batch",
    "undo-configs": "config.batch",
    "replace-configs": "config.batch",
    f"{_CONFIG}/edit": "config.publish",
    f"{_CONFIG}/proposal": "config.publish",
    f"{_CONFIG}/delete": "config.delete",
    f"{_CONFIG}/history/{{version}}": "config.rollback",
    f"{_CONFIG}/gray/{{gray}}/promote": "config.promote",
    f"{_CONFIG}/gray/{{gray}}/end": "config.delete",
}
"""The action of each form under ``/console/``. The login pages log their own events."""


def describe_form(audited: AuditedRequest, raw_path: str) -> None:
    audited.api, audited.action = "console", ""
    for path, action in FORM_ACTIONS.items():
        if found := re.fullmatch(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", f"/console/{path}"), raw_path):
            audited.action = action
            audited.target = format_target({name: unquote(text) for name, text in found.groupdict().items()})
            return
