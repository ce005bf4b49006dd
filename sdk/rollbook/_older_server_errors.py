"""Fallback for older servers, which state some facts only in the text of their errors.

This is the only module that may parse the error messages of a server. The patterns describe the wording of
released versions, so they never follow a change to a message. Delete the module when those versions are no
longer supported.
"""

from __future__ import annotations

import re
from typing import Any, Final

_EXCEEDED_SETTING: Final = re.compile(r"(?:at most (\d{1,18}) \w+ )?\((--max-[a-z-]+|--ownerless-share)")
_LOWEST_EPOCH: Final = re.compile(r"at least (\d{1,20})")
_NEWER_MESSAGE_TYPE: Final = re.compile(r"subscribeconfig|configstatus")


def infer_problem_fields(code: str, detail: str, accepted: str) -> dict[str, Any]:
    """Return the structured fields that a current server would send with this error."""
    if code in {"limit_reached", "registry_full"} and (found := _EXCEEDED_SETTING.search(detail)):
        return {"setting": found[2], "limit": int(found[1]) if found[1] else None}
    if code == "epoch_superseded" and (found := _LOWEST_EPOCH.fullmatch(accepted)):
        return {"limit": int(found[1])}
    if code == "bad_frame" and (found := _NEWER_MESSAGE_TYPE.search(detail)):
        return {"subject": found[0]}
    return {}
