// Command annulus-cassandra runs Cassandra's nodes and Apache's Go driver for annulus-bench.
//
// Invariant: it listens and connects only on loopback. Node i has the address 127.0.0.(i+1), because the driver
// identifies a node by its IP address. All nodes use the same ports.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"time"
)

const usage = `usage: annulus-cassandra COMMAND [OPTION...]

"annulus-bench compare --nodes" and "annulus-bench failover" run these commands:

  node       become a Cassandra node, with its files in the current directory
  create     create the tables
  fill       store the keys of "failover" in both tables
  check      succeed if every node can read from all replicas
  exercise   send all kinds of requests for a few seconds
  gateway    translate Redis's GET and SET into CQL
  client     execute requests from standard input, with speculative execution
  --version  print the version of Cassandra
`

type options struct {
	nodes, port, index, peerPort           int
	lwwPort, linearizablePort, loadingPort int
	tls, certificate, key                  string
	keys, valueSize                        int
	isSaturated                            bool
	timeout                                time.Duration
}

func (o options) hosts() []string {
	hosts := make([]string, o.nodes)
	for i := range hosts {
		hosts[i] = fmt.Sprintf("127.0.0.%d", i+1)
	}
	return hosts
}

func (o options) validate() error {
	switch {
	case o.port == 0:
		return errors.New("--port is required")
	case o.nodes > 254 || o.index < 0 || o.index >= o.nodes:
		return errors.New("--nodes must be 1 to 254, and --index must be less than --nodes")
	case o.valueSize < 0:
		return errors.New("--value-size must not be negative")
	case o.tls != "off" && o.tls != "clients" && o.tls != "all":
		return fmt.Errorf("invalid --tls %q: expected off, clients or all", o.tls)
	}
	return nil
}

var commands = map[string]func(options) error{
	"node":     runNode,
	"create":   createTables,
	"fill":     fill,
	"check":    checkNodes,
	"exercise": exercise,
	"gateway":  runGateway,
	"client":   runClient,
}

func run(arguments []string) error {
	var o options
	flags := flag.NewFlagSet("annulus-cassandra", flag.ExitOnError)
	flags.IntVar(&o.nodes, "nodes", 3, "number of nodes, which all store every key")
	flags.IntVar(&o.port, "port", 0, "CQL port of the nodes")
	flags.StringVar(&o.tls, "tls", "off", "which connections use TLS: off, clients or all")
	flags.StringVar(&o.certificate, "certificate", "", "PEM file with a self-signed certificate for 127.0.0.1")
	flags.DurationVar(&o.timeout, "timeout", 20*time.Second, "timeout of a request")
	flags.StringVar(&o.key, "key", "", "node: PEM file with the key of the certificate")
	flags.IntVar(&o.index, "index", 0, "node: index of this node, from 0")
	flags.IntVar(&o.peerPort, "peer-port", 0, "node: port for the other nodes")
	flags.BoolVar(&o.isSaturated, "saturated", false, "node, create: tune for a load that saturates the nodes")
	flags.IntVar(&o.keys, "keys", 0, "fill: number of keys")
	flags.IntVar(&o.valueSize, "value-size", 100, "fill, exercise: size of a value in bytes")
	flags.IntVar(&o.lwwPort, "lww-port", 0, "gateway: port for QUORUM requests")
	flags.IntVar(&o.linearizablePort, "linearizable-port", 0, "gateway: port for SERIAL requests")
	flags.IntVar(&o.loadingPort, "loading-port", 0, "gateway: port that fills the linearizable table without Paxos")

	if len(arguments) > 0 && arguments[0] == "--version" {
		return printVersion()
	}
	if len(arguments) == 0 || commands[arguments[0]] == nil {
		fmt.Fprint(os.Stderr, usage, "\n")
		flags.PrintDefaults()
		os.Exit(2)
	}
	if err := errors.Join(flags.Parse(arguments[1:]), o.validate()); err != nil {
		return err
	}
	return commands[arguments[0]](o)
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}
