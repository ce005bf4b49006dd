package main

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"testing"
)

func compressPush(body string) []byte {
	var packed bytes.Buffer
	writer := gzip.NewWriter(&packed)
	writer.Write((&connection{client: &client{pod: &pod{}}}).encode("NotifySubscriberRequest", body))
	writer.Close()
	return append(binary.BigEndian.AppendUint32([]byte{1}, uint32(packed.Len())), packed.Bytes()...)
}

func TestIdenticalCompressedMessagesAreDecodedOnce(t *testing.T) {
	first := must(readPayload(compressPush(`{"requestId":"1"}`), "gzip"))
	other := must(readPayload(compressPush(`{"requestId":"2"}`), "gzip"))
	if first.requestID() != "1" || other.requestID() != "2" {
		t.Errorf("the messages were decoded as %s and %s", first.body, other.body)
	}
	if must(readPayload(compressPush(`{"requestId":"1"}`), "gzip")) != first {
		t.Error("the repeated message was decoded again")
	}
}

func TestACompressedMessageRequiresTheEncodingHeaderEvenIfItIsCached(t *testing.T) {
	must(readPayload(compressPush(`{}`), "gzip"))
	if _, err := readPayload(compressPush(`{}`), ""); err == nil {
		t.Error("the message was accepted")
	}
}
