"""Parses DNS queries and assembles responses.

dnspython needs about 100 microseconds per message, so parsed queries and encoded records are cached. Each
response concatenates the cached records in a new order. Its question section is copied from the query, which
preserves the letter case.
"""

import bisect
import functools
import itertools
import random
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import dns.exception
import dns.message
import dns.name
import dns.rdata
from dns import flags, rcode, rdataclass, rdatatype

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook.model.traffic_split import Subset, SubsetShare, divide_traffic, find_fallback
from rollbook_sidecar.dns.core import names

TTL: Final = 1
"""Seconds for which any response can be cached. The linger time of a drain must be longer."""

PLAIN_BYTES: Final = 512
EDNS_BYTES: Final = 1232
TCP_BYTES: Final = 65_535
HEADER_BYTES: Final = 12
MAX_SRV_WEIGHT: Final = 65_535
MAX_CACHED_QUERIES: Final = 4096

_QUESTION_NAME: Final = b"\xc0\x0c"  # a compression pointer
_QR, _AA, _TC = int(flags.QR), int(flags.AA), int(flags.TC)  # Operations on the enum are slow.
_TYPES_WITH_TARGETS: Final = frozenset({rdatatype.SRV, rdatatype.NS})
_COPIED_FLAGS: Final = 0x7800 | int(flags.RD | flags.CD)  # 0x7800 is the opcode.


class Record(NamedTuple):
    """An encoded record. If it is a CNAME record, ``alias`` is its target."""

    answer: bytes
    additional: bytes = b""
    alias: str = ""


class Query(NamedTuple):
    """A parsed query.

    ``services`` lists the services that the queried name could refer to. If none of them exists, the server
    responds with ``code`` and ``records``.

    Attributes:
        end: The offset at which the question ends.
        edns: The OPT record of the response, if the query has one.
        asks_for_server: Whether this is the NS query for the zone, whose answer depends on the local address.
    """

    flags: int
    code: int
    end: int = HEADER_BYTES
    type: int = 0
    udp_bytes: int = PLAIN_BYTES
    edns: bytes = b""
    services: tuple[ServiceKey, ...] = ()
    records: tuple[Record, ...] = ()
    asks_for_server: bool = False


class RecordSet:
    """The records of one service and record type, divided into groups.

    Each response contains a single group, which is chosen according to its share of the traffic. Within a
    group, weights determine which record comes first.
    """

    def __init__(self, groups: Iterable[tuple[float, dict[Record, float]]], *, limit: int = 0) -> None:
        self._limit = limit or None
        self._starts: list[tuple[list[Record], int]] = []
        chances = []
        for share, weights in groups:
            records, total = list(weights), sum(weights.values())
            self._starts += [(records, first) for first in range(len(records) or 1)]
            chances += [share * weight / total for weight in weights.values()] or [share]
        self._totals = list(itertools.accumulate(chances))

    def choose(self, rng: random.Random) -> list[Record]:
        """Return the records for a response. The first is chosen by weight, as most clients use only it."""
        if not self._starts:
            return []
        # This is equivalent to `random.choices`, but several times as fast.
        point = rng.random() * self._totals[-1]
        records, first = self._starts[bisect.bisect(self._totals, point, 0, len(self._totals) - 1)]
        limit = 1 if records and records[0].alias else self._limit  # A name can have only one CNAME record.
        return (records[first:] + records[:first])[:limit]


class Zone:
    """Encodes the messages for one domain. ``namespace`` is the default for names without a namespace."""

    def __init__(self, domain: str, namespace: str) -> None:
        self._domain, self._namespace = dns.name.from_text(domain.lower()), namespace
        soa = f"ns.{self._domain} hostmaster.{self._domain} 1 3600 600 86400 {TTL}"
        self._soa = _encode_record(rdatatype.SOA, soa, self._domain.to_digestable())
        self._parse_cached = functools.lru_cache(MAX_CACHED_QUERIES)(self._parse)

    def parse_query(self, data: bytes) -> Query | None:
        """Parse a query, or return ``None`` to ignore it. Replying to a response could cause a loop."""
        if not HEADER_BYTES <= len(data) <= EDNS_BYTES or data[2] << 8 & _QR:
            return None
        end = max(HEADER_BYTES, data.find(0, HEADER_BYTES))
        return self._parse_cached(
            b"\0\0" + data[2:HEADER_BYTES] + data[HEADER_BYTES:end].lower() + data[end:]
        )

    def _parse(self, data: bytes) -> Query:
        query = Query(_QR | int.from_bytes(data[2:4]) & _COPIED_FLAGS, rcode.FORMERR)
        try:
            message = dns.message.from_wire(data)
            (question,) = message.question
        except dns.exception.DNSException, ValueError, NotImplementedError:
            return query
        name = question.name.to_wire() or b""
        if not data.startswith(name, HEADER_BYTES):
            return query
        query = query._replace(end=HEADER_BYTES + len(name) + 4, type=question.rdtype, code=rcode.NOERROR)
        if message.edns >= 0:
            # In an OPT record, the high byte of the TTL extends the response code. A value of 1 (BADVERS)
            # rejects an unsupported EDNS version.
            edns = struct.pack(
                "!xHHBxHxx", rdatatype.OPT, EDNS_BYTES, message.edns > 0, message.ednsflags & flags.DO
            )
            query = query._replace(edns=edns, udp_bytes=max(PLAIN_BYTES, min(EDNS_BYTES, message.payload)))
        if message.edns > 0:
            return query
        if message.opcode() or question.rdtype in {rdatatype.AXFR, rdatatype.IXFR}:
            return query._replace(code=rcode.NOTIMP)
        if question.rdclass != rdataclass.IN or not question.name.is_subdomain(self._domain):
            return query._replace(code=rcode.REFUSED)
        labels = [label.decode(errors="replace") for label in question.name.relativize(self._domain).labels]
        return self._interpret(query._replace(flags=query.flags | _AA), labels)

    def _interpret(self, query: Query, labels: list[str]) -> Query:
        if not labels:
            records = (Record(self._soa),) if query.type == rdatatype.SOA else ()
            return query._replace(records=records, asks_for_server=query.type == rdatatype.NS)
        if address := names.parse_address_name(labels):
            record = Record(_encode_record(_find_type(address), str(address)))
            return query._replace(records=(record,) if query.type == _find_type(address) else ())
        return query._replace(
            services=names.list_candidates(labels, self._namespace),
            code=rcode.NOERROR if names.is_parent(labels) else rcode.NXDOMAIN,
        )

    def encode_records(
        self, type_: int, eligible: Sequence[Instance], split: Sequence[Subset], *, max_addresses: int = 0
    ) -> RecordSet:
        """Encode a service's records. Address records have no weights, so each subset is its own group."""
        subsets = divide_traffic(split, eligible)
        if type_ == rdatatype.SRV:
            return RecordSet([(1.0, self._encode_srv_records(subsets))])
        groups = [_encode_addresses(type_, subset.instances) for subset in subsets]
        # If a subset has no address of this family, the fallback takes its share.
        fallback = groups[find_fallback(split, [bool(subset.instances) for subset in subsets])]
        shares = [(s.share, group or fallback) for s, group in zip(subsets, groups, strict=True) if s.share]
        return RecordSet(shares, limit=max_addresses)

    def _encode_srv_records(self, subsets: Iterable[SubsetShare]) -> dict[Record, float]:
        shares: dict[tuple[str, int], float] = defaultdict(float)
        for subset in subsets:
            total = sum(instance.weight for instance in subset.instances)
            for instance in subset.instances if subset.share else ():
                shares[instance.ip, instance.port] += subset.share * (instance.weight / total)
        records, largest = {}, max(shares.values(), default=1)
        for (host, port), share in shares.items():
            # Scale the weights to the full range, because HAProxy divides them by 256.
            weight = max(1, round(MAX_SRV_WEIGHT * share / largest))
            records[self._encode_with_target(rdatatype.SRV, f"0 {weight} {port} ", host)] = share
        return records

    def encode_server_record(self, local_ip: str) -> Record:
        """Return an NS record that names the address at which the query arrived."""
        return self._encode_with_target(rdatatype.NS, "", local_ip)

    def _encode_with_target(self, type_: int, fields: str, host: str) -> Record:
        address = names.parse_address(host)
        if address is None:
            return Record(_encode_record(type_, f"{fields}{_make_absolute(host)}"))
        name = dns.name.from_text(names.format_address_name(address), self._domain)
        return Record(
            _encode_record(type_, f"{fields}{name}"),
            _encode_record(_find_type(address), str(address), name.to_digestable()),
        )

    def encode_response(
        self, data: bytes, query: Query, code: int, records: Sequence[Record], *, is_tcp: bool
    ) -> bytes:
        room = (TCP_BYTES if is_tcp else query.udp_bytes) - query.end - len(query.edns)
        answers, room = _fill([record.answer for record in records], room)
        # Additional records are optional, so omitting some of them does not count as truncation.
        additional: list[bytes] = []
        if query.type in _TYPES_WITH_TARGETS:
            additional, _ = _fill({r.additional: None for r in records[: len(answers)] if r.additional}, room)
        is_negative = not records and query.flags & _AA and code != rcode.SERVFAIL
        authority, _ = _fill([self._soa] if is_negative else [], room)
        header = struct.pack(
            "!2s5H",
            data,
            query.flags | code | (_TC if len(answers) < len(records) and not is_tcp else 0),
            query.end > HEADER_BYTES,
            len(answers),
            len(authority),
            len(additional) + bool(query.edns),
        )
        return b"".join(
            [header, data[HEADER_BYTES : query.end], *answers, *authority, *additional, query.edns]
        )


def _encode_addresses(type_: int, instances: Sequence[Instance]) -> dict[Record, float]:
    addresses = [names.parse_address(instance.ip) for instance in instances]
    # A CNAME record cannot coexist with address records, so instances that are registered by host name are
    # used only if no instance has an IP address.
    wanted = type_ if any(addresses) else rdatatype.CNAME
    weights: dict[Record, float] = defaultdict(float)
    for instance, address in zip(instances, addresses, strict=True):
        if _find_type(address) == wanted:
            data = _encode_record(wanted, str(address or _make_absolute(instance.ip)))
            weights[Record(data, alias="" if address else instance.ip)] += instance.weight
    return weights


def encode_alias_addresses(type_: int, alias: str, ips: Iterable[str]) -> list[Record]:
    """Return the records that follow a CNAME record in the answer."""
    name = dns.name.from_text(alias).to_digestable()
    addresses = dict.fromkeys(map(names.parse_address, ips))
    return [Record(_encode_record(type_, str(a), name)) for a in addresses if _find_type(a) == type_]


def _make_absolute(host: str) -> str:
    return f"{host.removesuffix('.')}."


def _fill(records: Iterable[bytes], room: int) -> tuple[list[bytes], int]:
    """Return the records that fit, and the room that remains."""
    fitting = []
    for record in records:
        if len(record) > room:
            break
        room -= len(record)
        fitting.append(record)
    return fitting, room


def _find_type(address: names.Address | None) -> int:
    return rdatatype.CNAME if address is None else {4: rdatatype.A, 6: rdatatype.AAAA}[address.version]


@functools.lru_cache(16_384)  # Most records stay the same when a service's instances change.
def _encode_record(type_: int, text: str, name: bytes = _QUESTION_NAME) -> bytes:
    data = dns.rdata.from_text(rdataclass.IN, rdatatype.RdataType(type_), text).to_digestable()
    return name + struct.pack("!HHIH", type_, rdataclass.IN, TTL, len(data)) + data
