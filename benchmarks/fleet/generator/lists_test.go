package main

import (
	"fmt"
	"testing"
)

// newCaller returns a caller of a service with two pods, of which only the first is due.
func newCaller() (caller *view, old, fresh *pod) {
	clear(rosters)
	old, fresh = &pod{IP: "127.1.0.1"}, &pod{IP: "127.1.0.2"}
	old.enroll()
	old.markDue()
	fresh.enroll()
	return &view{service: applicationService(0)}, old, fresh
}

func makeList(health map[*pod]bool) *list {
	body := `{"name":"app-0","hosts":[`
	for p, isHealthy := range health {
		body += fmt.Sprintf(`{"ip":"%s","healthy":%t,"enabled":true},`, p.IP, isHealthy)
	}
	return parseList([]byte(body))
}

func TestAListMayLackANewPodOnlyUntilTheCallerHasSeenIt(t *testing.T) {
	caller, old, fresh := newCaller()
	check(caller.accept(makeList(map[*pod]bool{old: true})))
	check(caller.accept(makeList(map[*pod]bool{old: true, fresh: true})))
	if caller.accept(makeList(map[*pod]bool{old: true})) == nil {
		t.Error("the list was accepted")
	}
}

func TestAListThatShowsADuePodAsUnhealthyIsIncomplete(t *testing.T) {
	caller, old, fresh := newCaller()
	if caller.accept(makeList(map[*pod]bool{old: false, fresh: true})) == nil {
		t.Error("the list was accepted")
	}
}

func TestACallerIsOutdatedUntilItDropsARetiredPod(t *testing.T) {
	caller, old, fresh := newCaller()
	old.retire()
	check(caller.accept(makeList(map[*pod]bool{old: true, fresh: true})))
	if caller.isCurrent() || old.dropTime != 0 {
		t.Error("the pod counts as dropped while it is listed")
	}
	check(caller.accept(makeList(map[*pod]bool{fresh: true})))
	if !caller.isCurrent() || old.dropTime == 0 {
		t.Error("the pod does not count as dropped")
	}
}
