"""The response of ``GET /services/{service}/private-instances``."""

from typing import Final

import msgspec

from rollbook.model import Instance
from rollbook.phrases import gettext_noop

MISSING_NETWORK_ADVICE: Final = gettext_noop(
    "This service has callers, but only private instances. If other machines should call them, a network may "
    "be missing from --shared-networks (registry.sharedNetworks in the chart)."
)
PRIVATE_INSTANCES_NOTE: Final = gettext_noop(
    "Private instances receive calls only from their own machines. If they should be shared, add their "
    "network to --shared-networks (registry.sharedNetworks in the chart)."
)
UNIDENTIFIED_MACHINE_REASON: Final = gettext_noop(
    "no caller receives it, because it is private and none of its addresses identifies a machine. Many "
    "machines share addresses such as localhost and Docker's 172.17.0.x to 172.31.0.x, so make the instance "
    "and its callers use a unique address, such as the machine's VPN address"
)


class PrivateListing(msgspec.Struct, frozen=True, kw_only=True):
    """An instance for the Nacos clients that connect from `source` and have an address in `private_to`."""

    instance: Instance
    private_to: tuple[str, ...]
    source: str = ""


class PrivateInstanceReport(msgspec.Struct, frozen=True, kw_only=True):
    """Up to 200 of a service's private instances, out of `total`.

    `may_lack_network` is true if the service has subscribers, but only private instances.
    """

    instances: list[PrivateListing] = []
    total: int = 0
    may_lack_network: bool = False
