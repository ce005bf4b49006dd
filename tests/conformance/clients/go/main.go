// Driver of nacos-sdk-go: reads commands as JSON lines from stdin, and writes responses and events to stdout.
// tests/conformance/README.md describes the protocol.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nacos-group/nacos-sdk-go/v2/clients"
	"github.com/nacos-group/nacos-sdk-go/v2/clients/config_client"
	"github.com/nacos-group/nacos-sdk-go/v2/clients/naming_client"
	"github.com/nacos-group/nacos-sdk-go/v2/common/constant"
	"github.com/nacos-group/nacos-sdk-go/v2/model"
	"github.com/nacos-group/nacos-sdk-go/v2/vo"
)

type options struct {
	Server    string `json:"server"`
	Namespace string `json:"namespace"`
	Username  string `json:"username"`
	Password  string `json:"password"`
	Directory string `json:"directory"`
	// Selects the SDK's default, with which it keeps its previous list if it receives an empty one.
	IgnoreEmpty bool `json:"ignore_empty"`
}

type instance struct {
	ID        string            `json:"id"`
	IP        string            `json:"ip"`
	Port      uint64            `json:"port"`
	Weight    float64           `json:"weight"`
	Healthy   bool              `json:"healthy"`
	Enabled   bool              `json:"enabled"`
	Ephemeral bool              `json:"ephemeral"`
	Cluster   string            `json:"cluster"`
	Metadata  map[string]string `json:"metadata"`
}

type command struct {
	ID        int        `json:"id"`
	Do        string     `json:"do"`
	Namespace string     `json:"namespace"`
	Service   string     `json:"service"`
	Group     string     `json:"group"`
	Clusters  []string   `json:"clusters"`
	Instance  instance   `json:"instance"`
	Instances []instance `json:"instances"`
	Healthy   bool       `json:"healthy"`
	Page      uint32     `json:"page"`
	Size      uint32     `json:"size"`
	DataID    string     `json:"data_id"`
	Content   string     `json:"content"`
	Type      string     `json:"type"`
	MD5       string     `json:"md5"`
}

type message map[string]any

var out = struct {
	sync.Mutex
	*json.Encoder
}{Encoder: json.NewEncoder(os.Stdout)}

func emit(m message) {
	m["at"] = float64(time.Now().UnixMicro()) / 1e6
	out.Lock()
	defer out.Unlock()
	if err := out.Encode(m); err != nil {
		os.Exit(1)
	}
}

func shown(hosts []model.Instance) []instance {
	all := make([]instance, 0, len(hosts))
	for _, h := range hosts {
		all = append(all, instance{
			ID: h.InstanceId, IP: h.Ip, Port: h.Port, Weight: h.Weight, Healthy: h.Healthy, Enabled: h.Enable,
			Ephemeral: h.Ephemeral, Cluster: h.ClusterName, Metadata: h.Metadata,
		})
	}
	return all
}

func (c command) entry(i instance) vo.RegisterInstanceParam {
	return vo.RegisterInstanceParam{
		ServiceName: c.Service, GroupName: c.Group, Ip: i.IP, Port: i.Port, Weight: i.Weight, Enable: i.Enabled,
		Healthy: i.Healthy, Metadata: i.Metadata, ClusterName: i.Cluster, Ephemeral: i.Ephemeral,
	}
}

func (c command) where() string {
	return fmt.Sprint(c.Service, " ", c.Group, " ", c.Clusters)
}

func (c command) config() vo.ConfigParam {
	return vo.ConfigParam{DataId: c.DataID, Group: c.Group, Content: c.Content, Type: c.Type, CasMd5: c.MD5}
}

type driver struct {
	client naming_client.INamingClient
	// Connects at its first use.
	configs       func() config_client.IConfigClient
	mutex         sync.Mutex
	subscriptions map[string]*vo.SubscribeParam
}

func (d *driver) do(c command) (any, error) {
	switch c.Do {
	case "register":
		return d.client.RegisterInstance(c.entry(c.Instance))
	case "update":
		return d.client.UpdateInstance(vo.UpdateInstanceParam(c.entry(c.Instance)))
	case "deregister":
		return d.client.DeregisterInstance(vo.DeregisterInstanceParam{
			ServiceName: c.Service, GroupName: c.Group, Ip: c.Instance.IP, Port: c.Instance.Port,
			Cluster: c.Instance.Cluster, Ephemeral: c.Instance.Ephemeral,
		})
	case "batch":
		batch := vo.BatchRegisterInstanceParam{ServiceName: c.Service, GroupName: c.Group}
		for _, i := range c.Instances {
			batch.Instances = append(batch.Instances, c.entry(i))
		}
		return d.client.BatchRegisterInstance(batch)
	case "subscribe":
		param := &vo.SubscribeParam{
			ServiceName: c.Service, GroupName: c.Group, Clusters: c.Clusters,
			SubscribeCallback: func(hosts []model.Instance, err error) {
				event := message{"event": "list", "service": c.Service, "group": c.Group, "clusters": c.Clusters}
				event["hosts"] = shown(hosts)
				emit(event)
			},
		}
		d.mutex.Lock()
		d.subscriptions[c.where()] = param
		d.mutex.Unlock()
		return nil, d.client.Subscribe(param)
	case "unsubscribe":
		d.mutex.Lock()
		param := d.subscriptions[c.where()]
		delete(d.subscriptions, c.where())
		d.mutex.Unlock()
		return nil, d.client.Unsubscribe(param)
	case "select":
		hosts, err := d.client.SelectInstances(vo.SelectInstancesParam{
			ServiceName: c.Service, GroupName: c.Group, Clusters: c.Clusters, HealthyOnly: c.Healthy,
		})
		return shown(hosts), err
	case "select_one":
		host, err := d.client.SelectOneHealthyInstance(vo.SelectOneHealthInstanceParam{
			ServiceName: c.Service, GroupName: c.Group, Clusters: c.Clusters,
		})
		if err != nil {
			return nil, err
		}
		return shown([]model.Instance{*host})[0], nil
	case "services":
		found, err := d.client.GetAllServicesInfo(vo.GetAllServiceInfoParam{
			NameSpace: c.Namespace, GroupName: c.Group, PageNo: c.Page, PageSize: c.Size,
		})
		return message{"count": found.Count, "names": found.Doms}, err
	case "status":
		if d.client.ServerHealthy() {
			return "UP", nil
		}
		return "DOWN", nil
	case "get_config":
		return d.configs().GetConfig(c.config())
	case "publish_config":
		return d.configs().PublishConfig(c.config())
	case "remove_config":
		return d.configs().DeleteConfig(c.config())
	case "listen_config":
		param := c.config()
		param.OnChange = func(_, group, dataID, content string) {
			emit(message{"event": "config", "data_id": dataID, "group": group, "content": content})
		}
		return nil, d.configs().ListenConfig(param)
	case "search_configs":
		found, err := d.configs().SearchConfig(vo.SearchConfigParam{
			Search: "blur", DataId: c.DataID, Group: c.Group, PageNo: int(c.Page), PageSize: int(c.Size),
		})
		if err != nil {
			return nil, err
		}
		names := []string{}
		for _, item := range found.PageItems {
			names = append(names, item.DataId)
		}
		return message{"count": found.TotalCount, "names": names}, nil
	case "stop_config":
		return nil, d.configs().CancelListenConfig(c.config())
	case "close":
		d.client.CloseClient()
		return nil, nil
	}
	return nil, fmt.Errorf("this SDK has no %s", c.Do)
}

func main() {
	var o options
	must(json.Unmarshal([]byte(os.Args[1]), &o))
	var servers []constant.ServerConfig
	for _, server := range strings.Split(o.Server, ",") {
		host, port, err := net.SplitHostPort(server)
		must(err)
		number, err := strconv.ParseUint(port, 10, 16)
		must(err)
		servers = append(servers, constant.ServerConfig{IpAddr: host, Port: number, ContextPath: "/nacos"})
	}
	param := func() vo.NacosClientParam {
		return vo.NacosClientParam{
			ClientConfig: &constant.ClientConfig{
				NamespaceId: o.Namespace, Username: o.Username, Password: o.Password,
				CacheDir: o.Directory, LogDir: o.Directory, LogLevel: "info", TimeoutMs: 5000,
				NotLoadCacheAtStart:  true,
				UpdateCacheWhenEmpty: !o.IgnoreEmpty,
			},
			ServerConfigs: servers,
		}
	}
	client, err := clients.NewNamingClient(param())
	must(err)
	configs := sync.OnceValue(func() config_client.IConfigClient {
		made, err := clients.NewConfigClient(param())
		must(err)
		return made
	})
	d := &driver{client: client, configs: configs, subscriptions: map[string]*vo.SubscribeParam{}}
	emit(message{"event": "ready", "client": constant.CLIENT_VERSION})
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<23)
	for lines.Scan() {
		var c command
		must(json.Unmarshal(lines.Bytes(), &c))
		go func() {
			if value, err := d.do(c); err != nil {
				emit(message{"id": c.ID, "error": err.Error()})
			} else {
				emit(message{"id": c.ID, "value": value})
			}
		}()
	}
}

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
