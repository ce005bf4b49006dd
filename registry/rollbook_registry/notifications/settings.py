"""Settings for notifications. They are separate from the sender, which is imported only if it is enabled."""

import base64
import dataclasses
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, get_args
from urllib.parse import urlsplit

from rollbook.errors import bad_size, bad_value, missing_value
from rollbook.patterns import matches_wildcards
from rollbook_common.files.text_encoding import read_text
from rollbook_common.settings.declarations import setting
from rollbook_registry.api.http.audit_events import ACTIONS
from rollbook_registry.auth.audit import AuditResult
from rollbook_registry.runtime.settings_group import SettingsGroup

_ACTIONS_WITHOUT_ROUTE: Final = (
    "client.reconnect config.cancel config.halt config.withdraw login logout pod.remove switch.write "
    "token.create"
)
KNOWN_ACTIONS: Final = frozenset({*filter(None, ACTIONS.values()), *_ACTIONS_WITHOUT_ROUTE.split()})

MIN_KEY_BYTES: Final = 24

_FORMATS_BY_HOST: Final = {
    "oapi.dingtalk.com": "dingtalk",
    "qyapi.weixin.qq.com": "wecom",
    "open.feishu.cn": "feishu",
    "open.larksuite.com": "feishu",
}


class Receiver(NamedTuple):
    """Where notifications go. The URL and the key are secrets, so they must not appear in logs or errors."""

    url: str
    signing_key: bytes
    format: str

    @property
    def is_chat(self) -> bool:
        """Whether the receiver is a rate-limited chat service, including Slack with the generic format."""
        return self.format != "generic" or self.url.lower().startswith("https://hooks.slack.com/services/")


@dataclasses.dataclass(frozen=True, kw_only=True)
class NotificationSettings(SettingsGroup):
    notify_url_file: Path | None = setting(
        None,
        "File with the URL to which the registry posts audit events, such as a chat channel's webhook. "
        "Setting it enables notifications. The file is reloaded when it changes.",
    )
    notify_secret_file: Path | None = setting(
        None,
        "File with the key that signs notifications. The generic format requires a key in base64, with an "
        "optional 'whsec_' prefix. For DingTalk and Feishu, use the bot's secret, if it has one. The file is "
        "reloaded when it changes.",
    )
    notify_format: str = setting(
        "auto",
        "Message format of notifications. With 'auto', the URL's host determines the format. Set it if you "
        "reach a chat service through a relay or run a private deployment. For Lark, use 'feishu'.",
        choices=("auto", "generic", "dingtalk", "wecom", "feishu"),
    )
    notify_actions: tuple[str, ...] = setting(
        ("config.*",),
        "Comma-separated audit actions to send as notifications, in which '*' matches any text. To select "
        "requests that changed nothing, append ':denied', ':failed', or ':unchanged', as in 'login:denied'.",
        danger="Anyone who can reach the registry can cause unsuccessful attempts, and so flood the receiver "
        "if you select them.",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        self.select_notified_events()
        if self.notify_url_file or self.notify_secret_file:
            self.read_notification_receiver()

    def select_notified_events(self) -> set[tuple[str, str]]:
        """Return the action and the result of each kind of event that ``--notify-actions`` selects."""
        if not self.notify_actions:
            raise missing_value("--notify-actions", "at least one audit action, such as config.*")
        selected = set()
        for item in self.notify_actions:
            pattern, result = item.split(":", 1) if ":" in item else (item, "success")
            actions = [action for action in KNOWN_ACTIONS if matches_wildcards(pattern, action)]
            if not actions or result not in get_args(AuditResult):
                raise bad_value(
                    "--notify-actions",
                    item,
                    "a pattern, optionally followed by :denied, :failed, or :unchanged, that matches one of "
                    + ", ".join(sorted(KNOWN_ACTIONS)),
                )
            selected |= {(action, result) for action in actions}
        return selected

    def read_notification_receiver(self) -> Receiver:
        accepted = "one http:// or https:// URL without spaces or non-ASCII characters"
        url = _read_secret_file(self.notify_url_file, "--notify-url-file", _parse_url, accepted)
        format_ = self.notify_format
        if format_ == "auto":
            format_ = _FORMATS_BY_HOST.get(urlsplit(url).hostname or "", "generic")
        return Receiver(url, self._read_signing_key(format_), format_)

    def _read_signing_key(self, format_: str) -> bytes:
        """Return the key, which is empty if requests are not signed. WeCom does not support signatures."""
        path, flag = self.notify_secret_file, "--notify-secret-file"
        if format_ == "generic":
            key = f"at least {MIN_KEY_BYTES} bytes in base64, such as the output of `openssl rand -base64 32`"
            return _read_secret_file(path, flag, _parse_key, key)
        if format_ == "wecom" or path is None:
            return b""
        content = "the bot's signing secret without spaces, or nothing if the bot does not verify signatures"
        return _read_secret_file(path, flag, _parse_bot_secret, content)


def _read_secret_file[T](path: Path | None, flag: str, parse: Callable[[str], T | None], content: str) -> T:
    """Parse a file. Errors omit even its path, in case someone has passed the secret itself to the flag."""
    accepted = f"a readable file that contains {content}"
    if path is None:
        raise missing_value(flag, accepted)
    reason = "unexpected content"
    try:
        if (value := parse(read_text(path).strip())) is not None:
            return value
    except OSError as error:
        reason = error.strerror or "unreadable"
    except ValueError:
        pass
    raise bad_size(flag, reason, accepted)


def _parse_url(url: str) -> str | None:
    parts = urlsplit(url)
    return url if re.fullmatch("https?://[!-~]+", url) and parts.hostname and parts.port != 0 else None


def _parse_bot_secret(text: str) -> bytes | None:
    return text.encode() if re.fullmatch(r"\S*", text) else None


def _parse_key(text: str) -> bytes | None:
    key = base64.b64decode("".join(text.split()).removeprefix("whsec_"), validate=True)
    return key if len(key) >= MIN_KEY_BYTES else None
