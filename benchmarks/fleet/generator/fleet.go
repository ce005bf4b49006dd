package main

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Limiting the pods that start at the same time keeps the first start from overloading a slow server.
const maxStartingPods = 50

type pod struct {
	UID, IP, Token        string
	number                int
	application           int
	slot                  int // It is the pod's position in the roster of its application.
	started, retired      time.Time
	dropTime              time.Duration // It is the time from the retirement until a caller last dropped the pod.
	clients               []*client
	session               atomic.Pointer[webSocket]
	isStarting, isStopped atomic.Bool
}

var (
	podsByUID       = map[string]*pod{}
	applications    int // It excludes the popular application.
	applicationPort int
)

// assignApplications gives the first pods to the popular application, so that they start before their callers.
func assignApplications() {
	applications = (len(pods) - *popularPods) / podsPerApplication
	for number, p := range pods {
		p.number, p.application = number, popularApplication
		if number >= *popularPods {
			p.application = (number - *popularPods) / podsPerApplication
		}
		podsByUID[p.UID] = p
		p.enroll()
		p.markDue()
	}
}

// listenForApplications opens the port of all instances, which the registry probes when it loses a sidecar.
// One socket on the loopback interface serves the addresses of all pods.
func listenForApplications() {
	config := net.ListenConfig{Control: func(_, _ string, socket syscall.RawConn) (err error) {
		socket.Control(func(fd uintptr) { err = syscall.BindToDevice(int(fd), "lo") })
		return err
	}}
	listener := must(config.Listen(context.Background(), "tcp4", ":0"))
	applicationPort = listener.Addr().(*net.TCPAddr).Port
	go func() {
		for {
			must(listener.Accept()).Close()
		}
	}()
}

// createClients also counts the connections and the subscriptions that the pod has when it is healthy.
func (p *pod) createClients() {
	p.started = time.Now()
	p.clients = makeClients(p)
	for _, c := range p.clients {
		c.pod, c.views = p, map[string]*view{}
		count("connections", 1)
		for _, r := range c.requests {
			if r.kind == "SubscribeServiceRequest" {
				count("subscriptions", 1)
				c.views[r.service.name] = &view{service: r.service}
			}
		}
	}
	if *sessions {
		count("connections", 1)
	}
}

// startFleet starts the pods in the background.
func startFleet() {
	listenForApplications()
	for _, p := range pods {
		p.createClients()
	}
	go func() {
		starting := make(chan struct{}, maxStartingPods)
		began := time.Now()
		for _, p := range pods {
			time.Sleep(time.Until(began.Add(time.Duration(p.number) * time.Second / time.Duration(*rate))))
			starting <- struct{}{}
			go func() {
				p.start()
				<-starting
			}()
		}
	}()
}

// start returns when each of the pod's connections has been ready once.
func (p *pod) start() {
	var pending sync.WaitGroup
	launch := func(run func(onReady func())) {
		pending.Add(1)
		go func() {
			run(sync.OnceFunc(pending.Done))
			count("connections", -1) // The pod has been stopped.
		}()
	}
	for _, c := range p.clients {
		launch(c.run)
	}
	if *sessions {
		launch(p.keepSession)
	}
	pending.Wait()
}

// verifyServices looks up the services of each application on a connection of its newest pod.
func verifyServices() {
	var pending sync.WaitGroup
	slots := make(chan struct{}, 8)
	for application, r := range rosters {
		p := r.pods[len(r.pods)-1]
		services := []service{applicationService(application)}
		for number := 0; *profile == "dubbo" && application != popularApplication && number < exportedInterfaces; number++ {
			services = append(services, interfaceService(application, number))
		}
		count("final_lookups", len(services))
		slots <- struct{}{}
		pending.Go(func() {
			defer func() { <-slots }()
			conn := p.clients[0].current.Load()
			for _, s := range services {
				response, err := conn.callWithRetries(s.lookUp())
				if err == nil {
					err = checkLookup(response, s)
				}
				if err != nil {
					countError("failed_final_lookups", err)
				}
			}
		})
	}
	pending.Wait()
}
