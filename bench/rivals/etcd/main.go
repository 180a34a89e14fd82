// Command etcd is the unmodified etcd server, at the version in go.mod.
// "go install" rejects etcd's own module, because it contains replace directives.
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() {
	etcdmain.Main(os.Args)
}
