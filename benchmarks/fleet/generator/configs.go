package main

import (
	"crypto/md5"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
)

// The Java client allows three seconds for a read, but it has a machine of its own. Here, one core receives the
// copies of all clients, so that timeout would make them repeat reads that the server has answered in time.
const configTimeout = time.Minute

// The listeners of a client keep its configurations current.
type listeners struct {
	sync.Mutex
	dataIDs     []string
	hashes      map[string]string // It contains the MD5 hash of the client's content for each data ID.
	unconfirmed map[string]bool   // It contains the data IDs that the next listen request has to include.
	isBusy      bool
}

func parseHashes(text string) (hashes map[string]string) {
	check(json.Unmarshal([]byte(text), &hashes))
	return hashes
}

func makeReaderClients(*pod) []*client {
	own := &listeners{hashes: parseHashes(*configs), unconfirmed: map[string]bool{}}
	own.dataIDs = slices.Collect(maps.Keys(own.hashes))
	return []*client{{module: "config", listeners: own}}
}

// refresh listens to the configurations, reads those that have changed, and listens to those again. Like the Java
// client, it has one request in flight, and merges the notifications that arrive in the meantime.
func (c *client) refresh(dataIDs ...string) {
	l := c.listeners
	l.Lock()
	defer l.Unlock()
	for _, id := range dataIDs {
		l.unconfirmed[id] = true
	}
	if l.isBusy {
		return
	}
	l.isBusy = true
	for len(l.unconfirmed) > 0 {
		batch := slices.Sorted(maps.Keys(l.unconfirmed))
		clear(l.unconfirmed)
		request := listenWithHashes("DEFAULT_GROUP", batch, l.hashes)
		l.Unlock()
		changed, err := c.current.Load().readChanged(request)
		if err != nil {
			countError("failed_requests", err)
			time.Sleep(retryDelay)
		}
		l.Lock()
		maps.Copy(l.hashes, changed)
		for _, id := range batch {
			if _, hasChanged := changed[id]; hasChanged || err != nil {
				l.unconfirmed[id] = true
			}
		}
	}
	l.isBusy = false
}

// readChanged sends a listen request, reads the configurations that have changed, and returns their hashes.
func (c *connection) readChanged(listen request) (map[string]string, error) {
	response, err := c.callUntil(listen, time.Now().Add(configTimeout))
	if err != nil {
		return nil, err
	}
	var result struct{ ChangedConfigs []struct{ DataID string } }
	check(json.Unmarshal(response.body, &result))
	hashes := map[string]string{}
	for _, changed := range result.ChangedConfigs {
		body := `{"module":"config","dataId":"` + changed.DataID + `","group":"DEFAULT_GROUP","tenant":"` + namespace + `"}`
		response, err := c.callUntil(request{kind: "ConfigQueryRequest", body: body}, time.Now().Add(configTimeout))
		if err != nil {
			return hashes, err
		}
		hashes[changed.DataID] = response.contentHash()
	}
	return hashes, nil
}

// hashContent hashes the content that a read has returned, because the response's own hash would prove nothing.
func hashContent(body []byte) string {
	var result struct{ Content string }
	check(json.Unmarshal(body, &result))
	return fmt.Sprintf("%x", md5.Sum([]byte(result.Content)))
}

// countOutdatedReaders counts the clients that have other content than expected, or that have a request in flight.
func countOutdatedReaders(expected map[string]string) (outdated int) {
	for _, p := range pods {
		l := p.clients[0].listeners
		l.Lock()
		if l.isBusy || !maps.Equal(l.hashes, expected) {
			outdated++
		}
		l.Unlock()
	}
	return outdated
}
