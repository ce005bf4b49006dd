package main

import (
	"fmt"
	"strings"
)

// The docstring of benchmarks.fleet.load describes the profiles.
const (
	namespace             = "shop"
	podsPerApplication    = 10
	calledApplications    = 10
	exportedInterfaces    = 5
	referencesPerProvider = 2
	popularApplication    = 999999
)

var profiles = map[string]func(*pod) []*client{
	"spring": makeSpringClients, "dubbo": makeDubboClients, "reader": makeReaderClients,
}

func makeClients(p *pod) []*client {
	popular := applicationService(popularApplication)
	if p.application == popularApplication {
		return []*client{{module: "naming", requests: []request{popular.change("register", p, springMetadata)}}}
	}
	clients := profiles[*profile](p)
	if *popularPods > 0 {
		clients[0].requests = append(clients[0].requests, popular.subscribe())
	}
	return clients
}

// The name of every service ends with the number of its application, so that a push can be checked.
type service struct {
	name        string
	application int
}

func applicationService(application int) service {
	return service{fmt.Sprint("app-", application), application}
}

func interfaceService(application, number int) service {
	return service{fmt.Sprintf("providers:%s::app-%d", interfaceName(application, number), application), application}
}

func interfaceName(application, number int) string {
	return fmt.Sprintf("com.example.shop.app%d.api.OrderService%d", application, number)
}

func (s service) fields() string {
	return `"module":"naming","namespace":"` + namespace + `","groupName":"DEFAULT_GROUP","serviceName":"` + s.name + `"`
}

func (s service) subscribe() request {
	return request{"SubscribeServiceRequest", `{` + s.fields() + `,"subscribe":true,"clusters":""}`, s}
}

func (s service) lookUp() request {
	return request{"ServiceQueryRequest", `{` + s.fields() + `,"cluster":"","healthyOnly":false,"udpPort":0}`, s}
}

// change returns a registration or a deregistration of the pod's instance, depending on the verb.
func (s service) change(verb string, p *pod, metadata string) request {
	return request{"InstanceRequest", fmt.Sprintf(`{%s,"type":"%sInstance","instance":{"ip":"%s","port":%d,`+
		`"weight":1.0,"healthy":true,"enabled":true,"ephemeral":true,"clusterName":"DEFAULT","metadata":{%s},`+
		`"instanceHeartBeatInterval":5000,"instanceHeartBeatTimeOut":15000,"ipDeleteTimeout":30000}}`,
		s.fields(), verb, p.IP, applicationPort, metadata), s}
}

func listen(group string, dataIDs ...string) request {
	return listenWithHashes(group, dataIDs, nil)
}

func listenWithHashes(group string, dataIDs []string, hashes map[string]string) request {
	var contexts []string
	for _, id := range dataIDs {
		contexts = append(contexts,
			fmt.Sprintf(`{"dataId":"%s","group":"%s","tenant":"%s","md5":"%s"}`, id, group, namespace, hashes[id]))
	}
	body := `{"module":"config","listen":true,"configListenContexts":[` + strings.Join(contexts, ",") + `]}`
	return request{kind: "ConfigBatchListenRequest", body: body}
}

// providers returns the applications that the pod calls, which are those that started just before its own.
func (p *pod) providers() (found []int) {
	for distance := 1; distance <= min(calledApplications, applications); distance++ {
		found = append(found, (p.application+applications-distance)%applications)
	}
	return found
}

const springMetadata = `"preserved.register.source":"SPRING_CLOUD"`

func makeSpringClients(p *pod) []*client {
	own := applicationService(p.application)
	naming := []request{own.change("register", p, springMetadata)}
	for _, provider := range p.providers() {
		naming = append(naming, applicationService(provider).subscribe())
	}
	return []*client{
		{module: "naming", requests: naming},
		{module: "config", requests: []request{listen("DEFAULT_GROUP", own.name, own.name+".yaml", own.name+"-prod.yaml")}},
	}
}

const dubboApplicationMetadata = `"dubbo.endpoints":"[{\"port\":20880,\"protocol\":\"dubbo\"}]",` +
	`"dubbo.metadata-service.url-params":"{\"prefer.serialization\":\"hessian2,fastjson2\",\"version\":\"1.0.0\",` +
	`\"dubbo\":\"2.0.2\",\"release\":\"3.3.0\",\"side\":\"provider\",\"port\":\"20880\",\"protocol\":\"dubbo\"}",` +
	`"dubbo.metadata.revision":"%032x","dubbo.metadata.storage-type":"local","meta-v":"1.0.0","timestamp":"%d"`

const dubboInterfaceMetadata = `"application":"%[1]s","category":"providers","deprecated":"false","dubbo":"2.0.2",` +
	`"dynamic":"true","generic":"false","interface":"%[2]s","path":"%[2]s","protocol":"dubbo","release":"3.3.0",` +
	`"methods":"cancelOrder,countOrders,createOrder,findOrder,listOrders,payOrder,refundOrder,updateOrder",` +
	`"prefer.serialization":"hessian2,fastjson2","service-name-mapping":"true","side":"provider","timestamp":"%[3]d"`

func makeDubboClients(p *pod) []*client {
	own, started := applicationService(p.application), p.started.UnixMilli()
	applications := []request{own.change("register", p, fmt.Sprintf(dubboApplicationMetadata, own.application, started))}
	rules := []string{own.name + ".configurators", own.name + ".condition-router", own.name + ".migration"}
	var interfaces []request
	var mappings []string
	for number := range exportedInterfaces {
		name := interfaceName(own.application, number)
		metadata := fmt.Sprintf(dubboInterfaceMetadata, own.name, name, started)
		interfaces = append(interfaces, interfaceService(own.application, number).change("register", p, metadata))
		rules = append(rules, name+"::.configurators")
	}
	for _, provider := range p.providers() {
		applications = append(applications, applicationService(provider).subscribe())
		rules = append(rules, applicationService(provider).name+".tag-router")
		for number := range referencesPerProvider {
			name := interfaceName(provider, number)
			interfaces = append(interfaces, interfaceService(provider, number).subscribe())
			rules = append(rules, name+"::.configurators", name+"::.condition-router")
			mappings = append(mappings, name)
		}
	}
	return []*client{
		{module: "naming", requests: applications},
		{module: "naming", requests: interfaces},
		{module: "config", requests: []request{listen("dubbo", rules...)}},
		{module: "config", requests: []request{listen("mapping", mappings...)}},
	}
}
