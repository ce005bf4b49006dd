"""The Nacos compatibility layer, which lets unmodified Nacos clients use the registry.

This package translates three protocols into operations on the registry: HTTP (:mod:`.http`), gRPC
(:mod:`.grpc`), and UDP pushes (:mod:`.udp`). They share one :class:`.context.NacosContext`.

Responses follow those of Nacos 2.5.1, including its quirks. Many error messages are copied verbatim,
grammatical mistakes and all, because clients and scripts match on them. Do not reword those messages. See
docs/reference/nacos-compatibility.md for the supported features and the known differences.
"""
