// A dubbo-go provider or caller that uses the Triple protocol and a Nacos registry with default settings.
//
// With the option "listen", the program is a provider that responds with its own address. Otherwise, it makes
// one call for each command.
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/netip"
	"os"

	"dubbo.apache.org/dubbo-go/v3"
	"dubbo.apache.org/dubbo-go/v3/client"
	_ "dubbo.apache.org/dubbo-go/v3/imports"
	"dubbo.apache.org/dubbo-go/v3/protocol"
	"dubbo.apache.org/dubbo-go/v3/registry"
)

type Greeter struct{ address string }

func (g *Greeter) Reference() string { return "shop.Greeter" }

func (g *Greeter) Greet(_ context.Context, _ string) (string, error) {
	return g.address, nil
}

func main() {
	var options struct{ Server, Service, Listen string }
	check(json.Unmarshal([]byte(os.Args[1]), &options))
	output := json.NewEncoder(os.Stdout)
	os.Stdout = os.Stderr // dubbo-go writes its log to standard output.
	ready := map[string]any{"event": "ready", "client": "dubbo-go"}
	nacos := dubbo.WithRegistry(registry.WithNacos(), registry.WithAddress(options.Server))

	if options.Listen != "" {
		address := netip.MustParseAddrPort(options.Listen)
		application := must(dubbo.NewInstance(dubbo.WithName(options.Service), nacos, dubbo.WithProtocol(
			protocol.WithTriple(), protocol.WithIp(address.Addr().String()), protocol.WithPort(int(address.Port())))))
		provider := must(application.NewServer())
		check(provider.RegisterService(&Greeter{options.Listen}))
		check(output.Encode(ready))
		check(provider.Serve())
		return
	}

	application := must(dubbo.NewInstance(dubbo.WithName("caller"), nacos))
	// Hessian avoids the need for generated Protobuf code.
	caller := must(must(application.NewClient()).NewService(&Greeter{}, client.WithSerialization("hessian2")))
	check(output.Encode(ready))
	var command struct{ ID int }
	for input := json.NewDecoder(os.Stdin); input.Decode(&command) == nil; {
		var address string
		if err := caller.CallUnary(context.Background(), []any{"caller"}, &address, "Greet"); err != nil {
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
