"""The dependencies that the routes of all kinds of durable records share."""

from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.http.records.authorization import RecordAuthorizer
from rollbook_registry.discovery.record_writer import RecordWriter
from rollbook_registry.storage.record_service import RecordService


class RecordApi:
    def __init__(self, context: ApiContext, record_service: RecordService, writer: RecordWriter) -> None:
        self._registry = context.registry
        self._records = context.registry.catalog.durable_records
        self._authorizer = RecordAuthorizer(context)
        self._record_service = record_service
        self._record_writer = writer
