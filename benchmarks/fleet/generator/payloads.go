package main

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"sync"
)

const minCachedBytes, maxCacheBytes = 1 << 10, 32 << 20

// A payload is a decoded message from the server. It is immutable, because several connections may share it.
type payload struct {
	kind        string
	body        []byte
	isSuccess   func() bool
	requestID   func() string
	list        func() *list
	contentHash func() string
}

// A server sends the same bytes to every caller of a service, and all simulated pods share one core. This cache
// lets them decompress and parse those bytes once. It treats plain and compressed messages alike.
var payloadCache = struct {
	sync.Mutex
	byMessage map[string]*payload
	size      int
	reader    gzip.Reader
}{byMessage: map[string]*payload{}}

// readPayload decodes a gRPC message that includes its prefix. The caller may reuse the message afterward.
func readPayload(message []byte, encoding string) (*payload, error) {
	isCompressed := message[0] != 0
	if isCompressed && encoding != "gzip" {
		return nil, errors.New("a message is compressed, but its headers did not declare grpc-encoding: gzip")
	}
	if !isCompressed && len(message) < minCachedBytes {
		return newPayload(bytes.Clone(message[messagePrefix:])), nil
	}
	cache := &payloadCache
	cache.Lock()
	defer cache.Unlock()
	if known := cache.byMessage[string(message)]; known != nil {
		return known, nil
	}
	content := bytes.Clone(message[messagePrefix:])
	if isCompressed {
		err := cache.reader.Reset(bytes.NewReader(content))
		if err == nil {
			content, err = io.ReadAll(&cache.reader)
		}
		if err != nil {
			return nil, err
		}
	}
	if cache.size > maxCacheBytes {
		clear(cache.byMessage)
		cache.size = 0
	}
	decoded := newPayload(content)
	cache.byMessage[string(message)] = decoded
	cache.size += len(message) + len(content)
	return decoded, nil
}

func newPayload(content []byte) *payload {
	kind, body := decode(content)
	return &payload{
		kind: kind,
		body: body,
		isSuccess: sync.OnceValue(func() bool {
			return kind != "ErrorResponse" && bytes.Contains(body, []byte(`"resultCode":200`))
		}),
		requestID: sync.OnceValue(func() string {
			id, _ := cutString(body, "requestId")
			return string(id)
		}),
		list:        sync.OnceValue(func() *list { return parseList(body) }),
		contentHash: sync.OnceValue(func() string { return hashContent(body) }),
	}
}
