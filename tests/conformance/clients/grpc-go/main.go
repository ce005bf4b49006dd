// A grpc-go client that calls each target on standard input. See ../../README.md.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/xds" // Registers the xds:/// scheme.
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func call(channel *grpc.ClientConn) string {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var name wrapperspb.StringValue
	if err := channel.Invoke(ctx, "/shop.Orders/GetName", &emptypb.Empty{}, &name); err != nil {
		return fmt.Sprintf("error %q", err)
	}
	return "ok " + name.Value
}

func main() {
	channels := map[string]*grpc.ClientConn{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		target, count := "", 1
		fmt.Sscan(lines.Text(), &target, &count)
		if channels[target] == nil {
			channel, err := grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				log.Fatal(err)
			}
			channels[target] = channel
		}
		channel, results := channels[target], make(chan string)
		for range count {
			go func() { results <- call(channel) }()
		}
		for range count {
			fmt.Println(<-results)
		}
	}
}
