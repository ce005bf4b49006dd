// A Kitex provider or caller with the default Nacos registry and resolver.
//
// With the option "listen", the program is a provider that responds with its own address. Otherwise, it makes
// one call for each command. Generic calls avoid the need for generated code, and discover providers in the
// same way as other calls.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net"
	"os"

	"github.com/cloudwego/kitex/client"
	"github.com/cloudwego/kitex/client/genericclient"
	"github.com/cloudwego/kitex/pkg/generic"
	"github.com/cloudwego/kitex/pkg/rpcinfo"
	"github.com/cloudwego/kitex/server"
	"github.com/cloudwego/kitex/server/genericserver"
	"github.com/kitex-contrib/registry-nacos/v2/registry"
	"github.com/kitex-contrib/registry-nacos/v2/resolver"
)

const idl = "service Greeter { string Greet(1: string name) }"

type greeter struct{ address string }

func (g *greeter) GenericCall(context.Context, string, any) (any, error) {
	return g.address, nil
}

func main() {
	var options struct{ Server, Service, Listen string }
	check(json.Unmarshal([]byte(os.Args[1]), &options))
	host, port, err := net.SplitHostPort(options.Server)
	check(err)
	check(os.Setenv("serverAddr", host))
	check(os.Setenv("serverPort", port))
	output := json.NewEncoder(os.Stdout)
	ready := map[string]any{"event": "ready", "client": "kitex"}
	codec := must(generic.MapThriftGeneric(must(generic.NewThriftContentProvider(idl, nil))))

	if options.Listen != "" {
		provider := genericserver.NewServer(&greeter{options.Listen}, codec,
			server.WithServiceAddr(must(net.ResolveTCPAddr("tcp", options.Listen))),
			server.WithServerBasicInfo(&rpcinfo.EndpointBasicInfo{ServiceName: options.Service}),
			server.WithRegistry(must(registry.NewDefaultNacosRegistry())))
		check(output.Encode(ready))
		check(provider.Run())
		return
	}

	caller := must(genericclient.NewClient(options.Service, codec,
		client.WithResolver(must(resolver.NewDefaultNacosResolver()))))
	check(output.Encode(ready))
	var command struct{ ID int }
	for input := json.NewDecoder(os.Stdin); input.Decode(&command) == nil; {
		address, err := caller.GenericCall(context.Background(), "Greet", "caller")
		if err != nil {
			check(output.Encode(map[string]any{"id": command.ID, "error": err.Error()}))
		} else {
			check(output.Encode(map[string]any{"id": command.ID, "value": address}))
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
