package main

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"
)

// These are the defaults of the Nacos Java client.
const (
	requestTimeout = 3 * time.Second
	redoInterval   = 3 * time.Second
	keepAlive      = 5 * time.Second
	setupTimeout   = 5 * time.Second
	retryDelay     = 100 * time.Millisecond
	tries          = 3
)

type request struct {
	kind, body string
	service    service
}

var healthCheck = request{kind: "HealthCheckRequest", body: `{"module":"internal"}`}

// A client is one naming or configuration client of an application. It sends its requests on each connection.
type client struct {
	pod      *pod
	module   string
	requests []request
	views    map[string]*view // It contains the view of each service that the client subscribes to.
	current  atomic.Pointer[connection]

	listeners *listeners // It is nil unless the client reads the configurations that it listens to.
}

type connection struct {
	*channel
	client   *client
	pushes   *stream
	setupAck chan struct{}
	isActive atomic.Bool // It is set by each push, which postpones the next health check.
	isMoving atomic.Bool // It is set when the client reconnects although this connection still works.
}

// run keeps the client connected until its pod stops, and calls onReady whenever all of its requests have succeeded.
func (c *client) run(onReady func()) {
	for !c.pod.isStopped.Load() {
		previous := c.current.Load()
		conn := c.connectWithBackoff(previous)
		c.current.Store(conn)
		if c.pod.isStopped.Load() {
			conn.close()
			return
		}
		count("established", 1)
		restore := func() bool {
			// After a reconnection, a naming client waits for the next run of its periodic redo task.
			if previous != nil && c.module == "naming" && !conn.survives(rand.N(redoInterval)) {
				return false
			}
			if c.listeners != nil {
				c.refresh(c.listeners.dataIDs...)
			}
			return conn.redo(c.requests)
		}
		if previous != nil {
			isMoving, isBroken := previous.isMoving.Load(), previous.isBroken.Load()
			// The Java client closes its previous connection only after it has established the next connection.
			previous.close()
			if !isMoving || isBroken {
				count("interruptions", 1)
			}
			if isMoving && isBroken {
				// The Java client has queued one reconnection for the request to move and another for the
				// broken connection. It starts the second immediately, and uses the new connection meanwhile.
				conn.isMoving.Store(true)
				go restore()
				continue
			}
		}
		if restore() {
			count("ready", 1)
			onReady()
			for conn.survives(keepAlive) && (conn.isActive.Swap(false) || conn.isHealthy()) {
			}
			count("ready", -1)
		}
	}
}

func (c *client) connectWithBackoff(previous *connection) *connection {
	for failures := 1; ; failures++ {
		conn, err := c.connect()
		if err == nil {
			return conn
		}
		countError("failed_attempts", err)
		// The Java client retries without a delay for as long as its previous connection works.
		if previous == nil || !previous.isMoving.Load() || previous.isBroken.Load() {
			time.Sleep(time.Duration(min(failures, 50)) * retryDelay)
		}
	}
}

func (c *client) connect() (*connection, error) {
	// The channel connects lazily in Java, so the first request and the handshakes share one deadline.
	deadline := time.Now().Add(requestTimeout)
	channel, err := c.pod.openChannel(deadline)
	if err != nil {
		return nil, err
	}
	conn := &connection{channel: channel, client: c, setupAck: make(chan struct{}, 1)}
	if err := conn.setUp(c.module, deadline); err != nil {
		conn.close()
		return nil, err
	}
	return conn, nil
}

func (c *connection) setUp(module string, deadline time.Time) error {
	response, err := c.callUntil(request{kind: "ServerCheckRequest", body: `{"module":"internal"}`}, deadline)
	if err != nil {
		return err
	}
	setup := c.encode("ConnectionSetupRequest", `{"clientVersion":"Nacos-Java-Client:v2.5.1","tenant":"`+namespace+
		`","abilityTable":{},"labels":{"source":"sdk","module":"`+module+`"},"module":"internal"}`)
	opened := make(chan struct{})
	c.pushes = c.open("/BiRequestStream/requestBiStream", setup, time.Time{}, func(push *payload) {
		<-opened
		c.handlePush(push)
	})
	close(opened)
	if !bytes.Contains(response.body, []byte(`"supportAbilityNegotiation":true`)) {
		time.Sleep(retryDelay)
		return nil
	}
	select {
	case <-c.setupAck:
		return nil
	case <-c.lost:
		return errLost
	case <-time.After(setupTimeout):
		return errors.New("the server did not acknowledge the setup")
	}
}

// redo repeats the requests until each has succeeded. It returns false if the client has to reconnect.
func (c *connection) redo(pending []request) bool {
	for {
		var failed []request
		for _, r := range pending {
			if _, err := c.callWithRetries(r); err != nil {
				countError("failed_requests", err)
				failed = append(failed, r)
				if !c.isHealthy() {
					return false
				}
			}
		}
		if len(failed) == 0 {
			return true
		}
		if !c.survives(redoInterval) {
			return false
		}
		pending = failed
	}
}

func (c *connection) isHealthy() bool {
	for range tries {
		_, err := c.call(healthCheck)
		if err == nil {
			return true
		}
		countError("failed_requests", err)
		if !c.survives(rand.N(500 * time.Millisecond)) {
			break
		}
	}
	return false
}

// survives waits for the delay, but returns false as soon as the connection is lost.
func (c *connection) survives(delay time.Duration) bool {
	select {
	case <-c.lost:
		return false
	case <-time.After(delay):
		return true
	}
}

// callWithRetries retries only a request that fails quickly, because a timeout uses up all of its time.
func (c *connection) callWithRetries(r request) (*payload, error) {
	began := time.Now()
	for try := 1; ; try++ {
		response, err := c.call(r)
		if err == nil || try == tries || time.Since(began) >= requestTimeout || !c.survives(retryDelay) {
			return response, err
		}
	}
}

func (c *connection) call(r request) (*payload, error) {
	return c.callUntil(r, time.Now().Add(requestTimeout))
}

func (c *connection) callUntil(r request, deadline time.Time) (*payload, error) {
	response, err := c.invoke("/Request/request", c.encode(r.kind, r.body), deadline, func(response *payload) {
		// Check the list before the reader handles a later push, which would make this list look outdated.
		if r.kind == "SubscribeServiceRequest" && response.isSuccess() {
			c.client.countList(response.list())
		}
	})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r.kind, err)
	}
	if !response.isSuccess() {
		return nil, fmt.Errorf("%s: %.300s", r.kind, response.body)
	}
	return response, nil
}

func (c *connection) handlePush(push *payload) {
	switch push.kind {
	case "SetupAckRequest":
		select {
		case c.setupAck <- struct{}{}:
		default:
		}
		return
	case "NotifySubscriberRequest":
		c.client.countList(push.list())
		if push.list().application == popularApplication {
			count("popular_pushes", 1)
		}
	case "ConnectResetRequest":
		c.isMoving.Store(true)
		defer c.lose()
	case "ConfigChangeNotifyRequest":
		count("config_notifications", 1)
		if c.client.listeners != nil {
			dataID, _ := cutString(push.body, "dataId")
			defer func() { go c.client.refresh(string(dataID)) }() // The acknowledgment goes first.
		}
	case "ClientDetectionRequest":
	default:
		return
	}
	c.isActive.Store(true)
	response := c.encode(strings.TrimSuffix(push.kind, "Request")+"Response",
		`{"resultCode":200,"errorCode":0,"success":true,"requestId":"`+push.requestID()+`"}`)
	c.write(func() { c.writeMessage(c.pushes, response, false) })
}

// cutString returns the first string with this key in compact JSON, and the JSON that follows it.
// Searching is much cheaper than parsing.
func cutString(body []byte, key string) (value, rest []byte) {
	_, rest, _ = bytes.Cut(body, []byte(`"`+key+`":"`))
	value, rest, _ = bytes.Cut(rest, []byte(`"`))
	return value, rest
}

// These are the Protocol Buffers field numbers of a Nacos payload, of its metadata, and of its body.
const (
	metadataField, bodyField = 2, 3
	typeField, clientIPField = 3, 8
	valueField               = 2
)

func (c *connection) encode(kind, body string) []byte {
	metadata := appendField(appendField(nil, typeField, []byte(kind)), clientIPField, []byte(c.client.pod.IP))
	return appendField(appendField(nil, metadataField, metadata), bodyField, appendField(nil, valueField, []byte(body)))
}

func decode(message []byte) (kind string, body []byte) {
	kind = string(findField(findField(message, metadataField), typeField))
	return kind, findField(findField(message, bodyField), valueField)
}

func appendField(message []byte, number byte, value []byte) []byte {
	return append(binary.AppendUvarint(append(message, number<<3|2), uint64(len(value))), value...)
}

// findField relies on the fact that every field of a payload has a one-byte tag and a length.
func findField(message []byte, number byte) []byte {
	for len(message) > 0 {
		length, size := binary.Uvarint(message[1:])
		end := 1 + size + int(length)
		if message[0]>>3 == number {
			return message[1+size : end]
		}
		message = message[end:]
	}
	return nil
}
