package main

import (
	"strings"
	"time"
)

// After a pod has been ready for this long, a list that lacks it is incomplete for every caller.
const deliveryAllowance = 5 * time.Second

// addPod starts a new pod of the same application as the old pod in the background.
func addPod(old *pod, uid, ip, token string) {
	p := &pod{UID: uid, IP: ip, Token: token, number: len(pods), application: old.application}
	pods, podsByUID[uid] = append(pods, p), p
	p.enroll()
	p.createClients()
	p.isStarting.Store(true)
	go func() {
		p.start()
		p.isStarting.Store(false)
	}()
}

func listStartingPods() []string {
	found := []string{}
	for _, p := range pods {
		if p.isStarting.Load() {
			found = append(found, p.UID)
		}
	}
	return found
}

// stop deregisters the pod's instances and closes its connections, as an application does when it shuts down.
func (p *pod) stop() {
	p.isStopped.Store(true)
	for _, c := range p.clients {
		conn := c.current.Load()
		for _, r := range c.requests {
			if r.kind == "InstanceRequest" {
				r.body = strings.Replace(r.body, `"registerInstance"`, `"deregisterInstance"`, 1)
				if _, err := conn.callWithRetries(r); err != nil {
					countError("failed_requests", err)
				}
			}
		}
		conn.close()
	}
	if session := p.session.Load(); session != nil {
		session.writeFrame(opClose, normalClosure)
		session.Close()
	}
}

// compareViews counts the callers' lists that differ from the running pods. It also returns the time in seconds
// after which the last caller so far dropped each retired pod.
func compareViews() (outdated int, dropSeconds map[string]float64) {
	dropSeconds = map[string]float64{}
	for _, p := range pods {
		listMutex.Lock()
		if p.dropTime > 0 {
			dropSeconds[p.UID] = p.dropTime.Seconds()
		}
		listMutex.Unlock()
		for _, c := range p.clients {
			for _, v := range c.views {
				if !p.isStopped.Load() && !v.isCurrent() {
					outdated++
				}
			}
		}
	}
	return outdated, dropSeconds
}
