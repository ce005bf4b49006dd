"""Identifies the *registrant* of an entry, which is the HTTP or Nacos client that registered it.

An instance that a pod registers through its relay has no ``owner``, because it must keep the key and the
behavior of a Nacos instance. Its registrant records the pod instead. That record is replicated and saved
with the entry, so every replica can protect the instance without the operator.

A registrant has one of the following forms, or is empty if the client is unknown:

- ``pod:UID ADDRESS`` for a pod. Usernames cannot contain a colon.
- ``NAME ADDRESS`` for any other authenticated client.
- ``ADDRESS`` for an anonymous client. Its entry is *unverified* if the instance has a different address. Such
  an entry can come from an application behind a proxy, but it can also come from anyone else.
"""

from typing import Final

POD_PREFIX: Final = "pod:"


def get_registrant_pod(registrant: str) -> str:
    """Return the UID of the registrant's pod, or an empty string if the registrant is not a pod."""
    return registrant.removeprefix(POD_PREFIX).partition(" ")[0] if registrant.startswith(POD_PREFIX) else ""


def get_registrant_address(registrant: str) -> str:
    return registrant.rpartition(" ")[2]


def is_unverified(registrant: str, ip: str) -> bool:
    """Return whether the registrant is an anonymous client at an address other than ``ip``."""
    return bool(registrant) and registrant != ip and " " not in registrant
