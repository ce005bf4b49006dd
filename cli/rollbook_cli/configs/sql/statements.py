"""Splits a MySQL script into statements, as the ``mysql`` client does.

sqlglot needs all of its input in memory, and reads it one character at a time. This module therefore discards
the rows of other tables as they stream past, and replaces each string with its index in a list.
"""

import re
from collections.abc import Callable, Container, Iterator
from typing import Final, NamedTuple

CHUNK_BYTES: Final = 1024 * 1024
MAX_STATEMENT_BYTES: Final = 64 * 1024 * 1024
"""The default ``max_allowed_packet`` of MySQL."""

NAME: Final = r"(?:`[^`]*+`|[\w$]++)"
TABLE: Final = rf"(?:(?P<database>{NAME}) ?\. ?)?(?P<table>{NAME})"

_INSERT: Final = re.compile(
    rf"(?i)(?:insert|replace)\b(?: (?:\w+_priority|delayed|ignore|into)\b)*+ ?{TABLE} ?[(\w]"
)
_DELIMITER: Final = re.compile(rb"(?i)delimiter[ \t]+(\S{1,16})")
_NEXT_CHANGE: Final = re.compile(
    rb"(?i)\n[ \t]*+(?:(?:insert|replace)[ a-z]{1,16}into|update|delete from) +`?(\w+)"
)
_COMPLETE: Final = re.compile(
    r"(?i)|(commit|rollback|unlock tables)|(select|set|update|delete|flush|drop|use) .*"
    r"|(create|alter) .*\).*|(insert|replace) .*\b(values? ?\(|select |set ).*"
)
_LOOKAHEAD: Final = 256
_ESCAPES: Final = {b"\\%c" % byte: b"%c" % byte for byte in range(256) if byte not in b"%_"} | {
    b"\\%c" % name: b"%c" % byte for name, byte in zip(b"0bnrtZ", b"\0\b\n\r\t\x1a", strict=True)
}


class ScriptError(Exception):
    """A statement cannot be applied. The message never quotes a string, which could contain a password."""


class Statement(NamedTuple):
    """A statement without comments. For an insert into an unwanted table, ``other_table`` is its name."""

    text: str
    strings: list[bytes]
    other_table: str = ""


def unquote(name: str) -> str:
    return name.strip("`").lower()


class StatementReader:
    """Reads statements one at a time. ``line`` is where the current statement starts."""

    def __init__(self, read: Callable[[int], bytes], tables: Container[str]) -> None:
        self.line = self._current_line = 1
        self.has_escapes = True
        self.awaits_footer = False
        """Whether the script has the opening comment of ``mysqldump``, but no closing comment yet."""
        self._last_byte = b""
        self._read, self._tables = read, tables
        self._buffer, self._position, self._is_exhausted = b"", 0, False
        self._delimiter = b";"

    def __iter__(self) -> Iterator[Statement]:
        while self._position < len(self._buffer) or not self._is_exhausted:
            yield self._read_statement()

    def _compile_tokens(self, *, is_skipping: bool) -> re.Pattern[bytes]:
        body = rb"Q[^Q\\]*+(?:(?:\\.?|QQ)[^Q\\]*+)*+" if self.has_escapes else rb"Q[^Q]*+(?:QQ[^Q]*+)*+"
        single, double = body.replace(b"Q", b"'"), body.replace(b"Q", b'"')
        plain = rb"[^-'\"`/*#\n%b]++" % re.escape(self._delimiter[:1])
        # Matching many values at once makes skipping several times faster.
        code = rb"(?:%b|%b'){1,200}+" % (plain, single) if is_skipping else rb"[^\S\n]++|" + plain
        return re.compile(
            rb"(?s)(?P<end>%b|\Z)|(?P<code>%b|`[^`]*+`)|(?P<string>%b'|%b\")"
            # MySQL executes the content of a version comment, so only its delimiters are skipped. MariaDB
            # version numbers have six digits, and 999999 marks a comment that is meant only for the client.
            rb"|(?P<comment>/\*M?!(?:1?\d{5})?(?!\d)|\*/(?!\*)|/\*.*?\*/|(?:#|--(?=\s|\Z))[^\n]*+)"
            rb"|(?P<unclosed>(?:['\"`]|/\*).*+)|." % (re.escape(self._delimiter), code, single, double)
        )

    def _match(self, pattern: re.Pattern[bytes]) -> re.Match[bytes]:
        """Match a token, reading more input until it is certain that the token is complete."""
        while True:
            found = pattern.match(self._buffer, self._position)
            if found and (self._is_exhausted or found.end() + _LOOKAHEAD < len(self._buffer)):
                return found
            self._buffer, self._position = self._buffer[self._position :], 0
            _check_size(len(self._buffer))
            chunk = self._read(max(CHUNK_BYTES, len(self._buffer) // 2))
            self._buffer += chunk
            self._is_exhausted = not chunk

    def _read_statement(self) -> Statement:
        text, size, other_table = bytearray(), 0, ""
        strings: list[bytes] = []
        pattern = self._compile_tokens(is_skipping=False)
        while True:
            token = self._match(pattern)
            kind = token.lastgroup
            if not text:
                self.line = self._current_line
                if command := _DELIMITER.match(self._buffer, self._position):
                    token, kind, self._delimiter = command, "end", command[1]
                elif self._buffer.startswith(b"--", self._position):  # mysql allows "--text" here.
                    token, kind = self._match(re.compile(rb".*")), "comment"
            self._position = token.end()
            self._current_line += self._buffer.count(b"\n", *token.span())
            self._check_token(token, text)
            if kind == "end":
                return Statement(_normalize(text), strings, other_table or self._find_other_table(text))
            if other_table or (not text and (kind == "comment" or token[0].isspace())):
                continue
            _check_size(size := size + len(token[0]))
            if kind != "string":
                text += b" " if kind == "comment" else token[0]
            elif not strings and (other_table := self._find_other_table(text)):
                pattern = self._compile_tokens(is_skipping=True)
            else:
                text += b"'%d' " % len(strings)
                strings.append(self._decode_string(token[0]))

    def _check_token(self, token: re.Match[bytes], text: bytearray) -> None:
        """Reject syntax errors that would cause a statement to be skipped, and detect a truncated file."""
        if token.lastgroup == "code":
            self._last_byte = token[0].rstrip()[-1:] or self._last_byte
        elif token[0].startswith((b"-- MySQL dump", b"-- MariaDB dump", b"-- Dump completed")):
            self.awaits_footer = b"completed" not in token[0]
        elif not token[0] and not self._is_complete(text):
            raise ScriptError("the last statement is incomplete; the file may be truncated")
        if token.lastgroup == "unclosed":
            raise ScriptError("a string or a comment is not closed; the file may be truncated")
        found = _NEXT_CHANGE.match(self._buffer, token.start())
        if (
            found
            and found[1].decode().lower() in self._tables
            and bytes(text[:3]).lower() not in (b"", b"use")
        ):
            raise ScriptError("a semicolon is missing, or a stored program changes the configurations")

    def _is_complete(self, text: bytearray) -> bool:
        """Return whether the final statement looks complete. ``mysql`` accepts it without a delimiter."""
        if self._find_other_table(text) and b"select" not in text.lower():
            return self._last_byte == b")" and b"value" in text.lower()
        return text.count(b"(") == text.count(b")") and bool(_COMPLETE.fullmatch(_normalize(text)))

    def _find_other_table(self, text: bytearray) -> str:
        found = _INSERT.match(_normalize(text[:1000]))
        return unquote(found["table"]) if found and unquote(found["table"]) not in self._tables else ""

    def _decode_string(self, literal: bytes) -> bytes:
        # The mysql client converts CRLF to LF even inside a string. Dumps escape carriage returns as \r.
        quote, body = literal[:1], literal[1:-1].replace(b"\r\n", b"\n")
        if not self.has_escapes:
            return body.replace(quote * 2, quote)
        return re.sub(rb"(?s)\\[^%_]|" + quote * 2, lambda escape: _ESCAPES.get(escape[0], quote), body)


def _normalize(text: bytearray) -> str:
    # Concatenated files can have a byte order mark before any statement.
    return re.sub(r"[\s\ufeff]{2,}|[^\S ]|\ufeff", " ", text.decode(errors="replace")).strip()


def _check_size(size: int) -> None:
    if size > MAX_STATEMENT_BYTES:
        raise ScriptError(f"the statement is longer than {MAX_STATEMENT_BYTES >> 20} MiB")
