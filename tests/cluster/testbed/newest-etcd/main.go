// Command newest-etcd is the latest release of the etcd server, which neither Debian nor conda-forge packages.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
