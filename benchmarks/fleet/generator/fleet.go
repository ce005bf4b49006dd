package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"syscall"
	"time"
)

// Limiting the pods that start at the same time keeps the first start from overloading a slow server.
const maxStartingPods = 50

type pod struct {
	UID, IP, Token string
	number         int
	started        time.Time
	clients        []*client
}

var (
	podsByIP        = map[string]*pod{}
	applicationPort int
)

func (p *pod) application() int {
	return p.number / podsPerApplication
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

// startFleet counts what a healthy fleet consists of, and then starts the pods in the background.
func startFleet() {
	listenForApplications()
	for _, p := range pods {
		p.started = time.Now()
		p.clients = profiles[*profile](p)
		for _, c := range p.clients {
			c.pod = p
			count("connections", 1)
			for _, r := range c.requests {
				if r.kind == "SubscribeServiceRequest" {
					count("subscriptions", 1)
				}
			}
		}
		if *sessions {
			count("connections", 1)
		}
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
		go run(sync.OnceFunc(pending.Done))
	}
	for _, c := range p.clients {
		launch(c.run)
	}
	if *sessions {
		launch(p.keepSession)
	}
	pending.Wait()
}

// A list summarizes the instances in a response or a push.
type list struct {
	application, hosts, healthy, enabled int
	present                              int // This is a bitmap of the application's pods.
}

func parseList(body []byte) *list {
	name, _ := cutString(body, "name")
	application, _ := strconv.Atoi(string(name[bytes.LastIndexByte(name, '-')+1:]))
	l := &list{application: application}
	for ip, rest := cutString(body, "ip"); len(ip) > 0; ip, rest = cutString(rest, "ip") {
		l.hosts++
		if p := podsByIP[string(ip)]; p != nil && p.application() == application {
			l.present |= 1 << (p.number % podsPerApplication)
		}
	}
	l.healthy = bytes.Count(body, []byte(`"healthy":true`))
	l.enabled = bytes.Count(body, []byte(`"enabled":true`))
	return l
}

// checkList returns an error unless the list contains every pod of the application, and all are usable.
func checkList(l *list, application int) error {
	isComplete := l.application == application && l.present == 1<<podsPerApplication-1
	if !isComplete || l.healthy != l.hosts || l.enabled != l.hosts {
		return fmt.Errorf("a list of application %d has %d instances, of which %d are healthy and %d are enabled; "+
			"at %s, the bitmap of its listed pods was %010b",
			application, l.hosts, l.healthy, l.enabled, time.Now().UTC().Format(time.TimeOnly), l.present)
	}
	return nil
}

func countList(l *list, application int) {
	if err := checkList(l, application); err != nil {
		countError("incomplete_lists", err)
	} else {
		count("complete_lists", 1)
	}
}

// verifyServices looks up the services of each application on a connection of its first pod.
func verifyServices() {
	var pending sync.WaitGroup
	slots := make(chan struct{}, 8)
	for first := 0; first < len(pods); first += podsPerApplication {
		p := pods[first]
		services := []service{applicationService(p.application())}
		for number := 0; *profile == "dubbo" && number < exportedInterfaces; number++ {
			services = append(services, interfaceService(p.application(), number))
		}
		count("final_lookups", len(services))
		slots <- struct{}{}
		pending.Go(func() {
			defer func() { <-slots }()
			conn := p.clients[0].current.Load()
			for _, s := range services {
				response, err := conn.callWithRetries(s.lookUp())
				if err == nil {
					err = checkList(response.list(), s.application)
				}
				if err != nil {
					countError("failed_final_lookups", err)
				}
			}
		})
	}
	pending.Wait()
}
