package main

import (
	"bytes"
	"fmt"
	"math/big"
	"strconv"
	"sync"
	"time"
)

// A roster records which pods of an application a list has to contain. Its bitmaps are indexed like its pods.
type roster struct {
	pods    []*pod  // It includes the pods that have been retired.
	running big.Int // These pods have not been retired.
	due     big.Int // These pods have been ready for so long that every caller must know them.
}

var (
	listMutex sync.Mutex // It guards the rosters, podsByIP, all views, and the drop times of the pods.
	rosters   = map[int]*roster{}
	podsByIP  = map[string]*pod{}
)

func (p *pod) enroll() {
	listMutex.Lock()
	defer listMutex.Unlock()
	if rosters[p.application] == nil {
		rosters[p.application] = &roster{}
	}
	r := rosters[p.application]
	p.slot, r.pods = len(r.pods), append(r.pods, p)
	r.running.SetBit(&r.running, p.slot, 1)
	podsByIP[p.IP] = p
}

func (p *pod) markDue() {
	listMutex.Lock()
	defer listMutex.Unlock()
	due := &rosters[p.application].due
	due.SetBit(due, p.slot, 1)
}

// retire allows lists to omit the pod, and starts the clock for its drop time.
func (p *pod) retire() {
	listMutex.Lock()
	defer listMutex.Unlock()
	running := &rosters[p.application].running
	running.SetBit(running, p.slot, 0)
	p.retired = time.Now()
}

// A list summarizes the instances in a response or a push.
type list struct {
	service
	hosts       int
	usableHosts int
	usable      big.Int // These pods of the application are listed as healthy and enabled.
}

func parseList(body []byte) *list {
	name, _ := cutString(body, "name")
	application, _ := strconv.Atoi(string(name[bytes.LastIndexByte(name, '-')+1:]))
	l := &list{service: service{string(name), application}}
	listMutex.Lock()
	defer listMutex.Unlock()
	// Both servers write the address of an instance before its health.
	for _, host := range bytes.Split(body, []byte(`"ip":"`))[1:] {
		l.hosts++
		ip, _, _ := bytes.Cut(host, []byte(`"`))
		isUsable := bytes.Contains(host, []byte(`"healthy":true`)) && bytes.Contains(host, []byte(`"enabled":true`))
		if p := podsByIP[string(ip)]; isUsable && p != nil && p.application == application {
			l.usableHosts++
			l.usable.SetBit(&l.usable, p.slot, 1)
		}
	}
	return l
}

// A view is what one caller has learned about one service.
type view struct {
	service
	seen big.Int // The caller has seen these pods as usable in some list.
	last *list
}

// accept makes the list the caller's current list. It returns an error if the list is incomplete, which means that
// a running pod is not usable in it although the pod is due, or although the caller has already seen it as usable.
func (v *view) accept(l *list) error {
	if l.service != v.service {
		return fmt.Errorf("a caller of %s received a list of %q", v.name, l.name)
	}
	listMutex.Lock()
	defer listMutex.Unlock()
	r := rosters[v.application]
	if v.last != nil {
		var dropped big.Int
		dropped.AndNot(&v.last.usable, &l.usable).AndNot(&dropped, &r.running)
		for dropped.Sign() != 0 {
			slot := dropped.BitLen() - 1
			r.pods[slot].dropTime = time.Since(r.pods[slot].retired)
			dropped.SetBit(&dropped, slot, 0)
		}
	}
	v.last = l
	v.seen.Or(&v.seen, &l.usable)
	var missing big.Int
	missing.Or(&v.seen, &r.due).And(&missing, &r.running).AndNot(&missing, &l.usable)
	if missing.Sign() != 0 {
		return fmt.Errorf("at %s, a list of %s had %d instances, of which %d were usable, and it lacked %s",
			time.Now().UTC().Format(time.TimeOnly), l.name, l.hosts, l.usableHosts, r.pods[missing.BitLen()-1].IP)
	}
	return nil
}

// isCurrent reports whether the caller's last list contains exactly the running pods, and all are usable.
func (v *view) isCurrent() bool {
	listMutex.Lock()
	defer listMutex.Unlock()
	return v.last != nil && v.last.hosts == v.last.usableHosts && v.last.usable.Cmp(&rosters[v.application].running) == 0
}

// checkLookup returns an error unless the response contains exactly the running pods of the service.
func checkLookup(response *payload, s service) error {
	v := view{service: s}
	if err := v.accept(response.list()); err != nil || v.isCurrent() {
		return err
	}
	return fmt.Errorf("a list of %s has %d instances, which are not exactly its running pods", s.name, v.last.hosts)
}

func (c *client) countList(l *list) {
	if v := c.views[l.name]; v == nil {
		countError("incomplete_lists", fmt.Errorf("a client received a list of %q without subscribing", l.name))
	} else if err := v.accept(l); err != nil {
		countError("incomplete_lists", err)
	} else {
		count("complete_lists", 1)
	}
}
