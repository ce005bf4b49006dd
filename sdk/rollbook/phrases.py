"""Text that is English in the API and the logs, but that the registry's console can translate.

A message is declared once, where it is produced, and its English template is its gettext ID. The console's
catalog is extracted from these declarations, so a test fails if a reworded message has no translation.
"""


class Phrase:
    """A template with placeholders such as ``%(name)s``, and their values. ``str()`` renders it in English.

    A value is translated only if it is a `Phrase` too, so user text is never mistaken for a message. This
    class is deliberately not a ``str``, so that the type checker keeps it out of records and responses.
    """

    __slots__ = ("template", "values")

    def __init__(self, template: str, /, **values: object) -> None:
        self.template = template
        self.values = values

    def __str__(self) -> str:
        return self.template % self.values if self.values else self.template


def gettext_noop(message: str) -> str:
    """Mark a constant for extraction, so that it can be translated later, when the language is known."""
    return message
