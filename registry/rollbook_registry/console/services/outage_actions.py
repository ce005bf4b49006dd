"""The action that dismisses the outage of a service."""

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.console.framework.action_form import Action, ActionPages
from rollbook_registry.console.framework.api_calls import make_service_call
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.services.service_pages import SERVICE_PATH, parse_service_path
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.discovery.outage_detection import OutageTracker


def make_outage_pages(outages: OutageTracker, access: ServiceAccess, actions: ActionPages) -> list[Page]:
    async def open_dismissal(request: PageRequest) -> Action:
        key = parse_service_path(request)
        outage = outages.find_outage(key)
        if outage is None:
            raise Problem(
                "not_found",
                Phrase("%(name)s is not down, or its outage has already been dismissed", name=key.name),
            )
        return Action(
            title=gettext("Dismiss the outage of %(name)s", name=key.name),
            effect=gettext(
                "%(name)s is down because %(reason)s. Dismissing the outage removes it from the "
                "console, the CLI, metrics, and alerts for everyone, until a new outage begins. It does "
                "not restore the service.",
                name=key.name,
                reason=gettext(outage.because),
            ),
            button=gettext("Dismiss"),
            make_call=lambda _: make_service_call("dismiss_outage", key),
            check_permission=lambda viewer: access.check_can_dismiss_outage(viewer, key),
            result=gettext("Dismissed the outage of %(name)s.", name=key.name),
            back="/console",
        )

    return actions.make_pages(f"{SERVICE_PATH}/dismiss", open_dismissal)
