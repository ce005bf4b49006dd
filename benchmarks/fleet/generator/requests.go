package main

import (
	"bytes"
	"errors"
	"log"
	"strings"
	"sync"
	"time"
)

const (
	configKey      = `"module":"config","dataId":"app.yaml","group":"DEFAULT_GROUP","tenant":"` + namespace + `"`
	prepareTimeout = 20 * time.Second
)

// The content has 5,000 bytes after its JSON escapes have been decoded.
var configContent = []byte(`"content":"` + strings.Repeat(`a.typical.property: a typical value for a setting\n`, 100) + `"`)

// Each operation sends the nth request of a connection, and checks the response.
var operations = map[string]func(c *connection, n int) error{
	"health": func(c *connection, _ int) error {
		_, err := c.call(healthCheck)
		return err
	},
	"lookup": func(c *connection, _ int) error {
		response, err := c.call(applicationService(0).lookUp())
		if err != nil {
			return err
		}
		return checkLookup(response, applicationService(0))
	},
	"read": func(c *connection, _ int) error {
		response, err := c.call(request{kind: "ConfigQueryRequest", body: `{` + configKey + `}`})
		if err == nil && !bytes.Contains(response.body, configContent) {
			return errors.New("the response does not contain the configuration")
		}
		return err
	},
	"write": func(c *connection, n int) error {
		verb := [...]string{"register", "deregister"}[n%2]
		_, err := c.call(applicationService(100+c.client.pod.application).change(verb, c.client.pod, springMetadata))
		return err
	},
}

// prepareRequests connects the pods and creates the data that the operation reads. It returns a function that
// repeats the operation on every connection, with one request in flight on each.
func prepareRequests(name string) func(time.Duration) {
	operation := operations[name]
	listenForApplications()
	connections := make([]*connection, len(pods))
	forEachPod(func(p *pod) {
		p.started = time.Now()
		var c *connection
		retry(func() (err error) { c, err = (&client{pod: p, module: "naming"}).connect(); return err })
		connections[p.number] = c
		send := func(r request) { retry(func() error { _, err := c.call(r); return err }) }
		send(applicationService(p.application).change("register", p, springMetadata))
		if name == "read" && p.number == 0 {
			send(request{kind: "ConfigPublishRequest", body: `{` + configKey + `,` + string(configContent) + `,"additionMap":{}}`})
		}
		// A server may apply the writes asynchronously.
		retry(func() error { return errors.Join(operation(c, 0), operation(c, 1)) })
	})
	return func(duration time.Duration) {
		end := time.Now().Add(duration)
		forEachPod(func(p *pod) {
			for n := 0; time.Now().Before(end); n++ {
				if err := operation(connections[p.number], n); err != nil {
					countError("failed_requests", err)
					return
				}
				count("responses", 1)
			}
		})
		// The servers are suspended between rounds. After such a stall, Rollbook keeps the instances of clients
		// that disconnect, which would make the lists of later rounds longer. Deregister them explicitly.
		forEachPod(func(p *pod) {
			leave := applicationService(p.application).change("deregister", p, springMetadata)
			if _, err := connections[p.number].call(leave); err != nil {
				countError("failed_requests", err)
			}
		})
	}
}

func forEachPod(action func(*pod)) {
	var pending sync.WaitGroup
	for _, p := range pods {
		pending.Go(func() { action(p) })
	}
	pending.Wait()
}

func retry(action func() error) {
	deadline := time.Now().Add(prepareTimeout)
	for err := action(); err != nil; err = action() {
		if time.Now().After(deadline) {
			log.Fatal(err)
		}
		time.Sleep(retryDelay)
	}
}
