package main

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"time"
)

// These flags have no defaults, because their values come from the SDK's module rollbook.timeouts.
var (
	connectTimeout = flag.Duration("connect-timeout", 0, "the time limit for opening a session")
	minBackoff     = flag.Duration("min-backoff", 0, "the initial limit of the delay between attempts")
	maxBackoff     = flag.Duration("max-backoff", 0, "the final limit of the delay between attempts")
	pingIdle       = flag.Duration("ping-idle", 0, "the time without a message after which a session pings")
	pingTimeout    = flag.Duration("ping-timeout", 0, "the time limit for the response to a ping")
)

// These are the MessagePack encodings of a ping, and of the type field of a goodbye.
var ping, goodbye = []byte("\x81\xa4type\xa4ping"), []byte("\xa4type\xa7goodbye")

// keepSession maintains the session of the pod's sidecar, and reconnects with the backoff of the SDK.
func (p *pod) keepSession(onReady func()) {
	description := fmt.Sprintf("process=%032x&reloads=false&checks=false&check_time=0", rand.Uint64())
	backoff, skipsDelay := *minBackoff, false
	for !p.isStopped.Load() {
		ws, err := p.openWebSocket("/session", "rollbook.v1.msgpack", description, time.Now().Add(*connectTimeout))
		if err != nil {
			countError("failed_attempts", err)
		} else {
			since := time.Now()
			p.session.Store(ws)
			count("established", 1)
			count("ready", 1)
			onReady()
			pingUntilLost(ws)
			count("ready", -1)
			ws.Close()
			if time.Since(since) > *maxBackoff {
				backoff = *minBackoff
			}
		}
		// After a 503, the SDK skips every other delay, because another replica may be available.
		skipsDelay = err == errUnavailable && !skipsDelay
		if !skipsDelay && !p.isStopped.Load() {
			time.Sleep(rand.N(backoff))
			backoff = min(2*backoff, *maxBackoff)
		}
	}
}

// pingUntilLost only pings, because the sidecar of a Nacos application has no lease and sends no heartbeats.
func pingUntilLost(ws *webSocket) {
	message := make([]byte, 256)
	for {
		ws.SetDeadline(time.Now().Add(*pingIdle))
		if _, err := ws.reader.Peek(1); errors.Is(err, os.ErrDeadlineExceeded) {
			ws.SetDeadline(time.Now().Add(*pingTimeout))
			ws.Write(ping)
		}
		if n, err := ws.Read(message); err != nil || bytes.Contains(message[:n], goodbye) {
			return
		}
	}
}
