"""The registry's subscriptions on top of a simulated catalog."""

from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.model.events import ServiceChanged, ServiceRemoved


class SubscriptionsHarness:
    """Passes the changes of a ``SimulatedCatalog`` to real subscriptions when the test asks for it."""

    def __init__(self, state, boot="b1"):
        self.state = state
        self.now = 0.0
        self.subscriptions = Subscriptions(
            boot=boot, get_service=state.catalog.get_service,
            services_in=state.catalog.services.services_in, wall=lambda: 0.0, clock=lambda: self.now,
            on_acknowledged=lambda _: None, on_coalesced=lambda _: None,
            awaits_callers=state.catalog.groups.nacos_pods.awaits_callers,
        )  # fmt: skip

    def deliver_events(self):
        for event in self.state.take():
            if isinstance(event, ServiceChanged):
                self.subscriptions.queue_service_change(event)
            elif isinstance(event, ServiceRemoved):
                self.subscriptions.handle_service_removal(event)
