"""The client's copy of a watched configuration."""

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.config_versions import ConfigRef, ConfigVersion


class ConfigView:
    """The latest state of a configuration, as reported by the registry.

    Attributes:
        current: The current version, or ``None`` if the client has no version yet.
        problem: The error with which the registry rejected the subscription, if any.
        confirmed: Whether the registry has confirmed the version on the current connection.
    """

    __slots__ = ("confirmed", "current", "problem", "ref")

    def __init__(self, ref: ConfigRef, current: ConfigVersion | None = None) -> None:
        self.ref = ref
        self.current = current
        self.problem: Problem | None = None
        self.confirmed = False

    @property
    def md5(self) -> str:
        return self.current.md5 if self.current is not None else ""

    def apply_frame(self, frame: protocol.Config) -> bool:
        """Apply a version from the registry, or return ``False`` if its content must be requested first.

        The registry checks its store before it sends a version, so that version is authoritative. Version
        numbers are deliberately not compared, because they decrease when a backup is restored.
        """
        text = frame.text
        if text is None and frame.md5:
            if self.current is None or frame.md5 != self.current.md5:
                return False
            text = self.current.text
        self.current = ConfigVersion(
            text=text,
            md5=frame.md5,
            version=frame.version,
            format=frame.format,
            encrypted_data_key=frame.encrypted_data_key,
            gray=frame.gray,
            changed_at=frame.at,
        )
        self.problem = None
        self.confirmed = True
        return True
