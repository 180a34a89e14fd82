// Command coordination is the load of bench/scripts/coordination.py. It runs one workload on the linearizable namespace
// "busy", and prints one number.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"log"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"annulus.invalid/annulus"
	"annulus.invalid/annulus/internal/wire"
)

var (
	addresses = flag.String("addr", "", "a node, or its Redis port for incr")
	count     = flag.Int("count", 1, "the number of clients, or of watchers for idle")
	duration  = flag.Duration("duration", 2*time.Second, "the length of the measurement")
	ctx       = context.Background()
)

func main() {
	flag.Parse()
	switch flag.Arg(0) {
	case "add":
		fmt.Println(rate(add))
	case "driver":
		fmt.Println(rate(addWithDriver))
	case "incr":
		fmt.Println(rate(incr))
	case "update":
		fmt.Println(rate(update))
	case "watch":
		fmt.Println(watchDelay())
	case "idle":
		idle()
	default:
		log.Fatal("invalid workload: expected add, driver, incr, update, watch or idle")
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect() *annulus.Namespace {
	client := must(annulus.Connect(ctx, *addresses, &annulus.Config{Timeout: time.Minute}))
	return must(client.Namespace(ctx, "busy"))
}

// rate returns the calls per second of all clients, each of which makes one call at a time.
func rate(newClient func() func()) float64 {
	calls := make([]func(), *count)
	for i := range calls {
		calls[i] = newClient()
		calls[i]()
	}
	var done atomic.Int64
	var all sync.WaitGroup
	start := time.Now()
	for _, call := range calls {
		all.Go(func() {
			for call(); time.Since(start) < *duration; call() {
				done.Add(1)
			}
		})
	}
	all.Wait()
	return float64(done.Load()) / duration.Seconds()
}

// add, like incr, uses a bare connection, so that the clients of both take equally little CPU time from the nodes.
func add() func() {
	connection := must(net.Dial("tcp", *addresses))
	replies, requests, id := wire.NewReader(connection), wire.Writer{}, uint32(0)
	exchange := func(opcode wire.Opcode, body []byte) []byte {
		id++
		requests.Buffer = requests.Buffer[:0]
		requests.Append(wire.Header{ID: id, Opcode: opcode}, body)
		must(connection.Write(requests.Buffer))
		reply := must(replies.Next())
		if status := wire.Status(reply.Code); status != wire.OK {
			log.Fatalf("request failed: %v", status)
		}
		return reply.Body
	}
	hello := wire.HelloRequest{Shard: wire.AnyShard, Features: wire.FeatureAdd, Lists: wire.ListNamespaces}
	all := must(wire.DecodeHello(exchange(wire.OpHello, hello.Append(nil)), hello.Lists)).Namespaces
	busy := all[slices.IndexFunc(all, func(ns wire.Namespace) bool { return ns.Name == "busy" })]
	op := wire.Op{Verb: wire.OpPut, Flags: wire.Add, Key: "counter", Value: []byte{1, 7: 0}}
	body := op.Append(nil, busy.ID)
	return func() { exchange(wire.OpPut, body) }
}

func addWithDriver() func() {
	ns := connect()
	return func() { must(ns.Add(ctx, "counter", 1)) }
}

func incr() func() {
	connection := must(net.Dial("tcp", *addresses))
	replies, command := bufio.NewReader(connection), []byte("*2\r\n$4\r\nINCR\r\n$7\r\ncounter\r\n")
	return func() {
		must(connection.Write(command))
		if reply := must(replies.ReadSlice('\n')); reply[0] != ':' {
			log.Fatalf("INCR failed: %q", reply)
		}
	}
}

func update() func() {
	ns := connect()
	return func() {
		must(ns.Update(ctx, "counter", func(entry annulus.Entry) ([]byte, error) {
			value, _ := entry.Value()
			number, _ := strconv.Atoi(string(value))
			return fmt.Append(nil, number+1), nil
		}))
	}
}

// watchDelay returns the median time from the start of a write until another client has it, over the write's latency.
func watchDelay() float64 {
	writer, arrivals := connect(), make(chan time.Time, 1)
	go func() {
		for entry, err := range connect().Watch(ctx, "watched") {
			must(entry, err)
			arrivals <- time.Now()
		}
	}()
	<-arrivals
	var ratios []float64
	for began := time.Now(); time.Since(began) < *duration; {
		time.Sleep(10 * time.Millisecond)
		start := time.Now()
		must(writer.Put(ctx, "watched", []byte("value")))
		latency := time.Since(start)
		ratios = append(ratios, float64((<-arrivals).Sub(start))/float64(latency))
	}
	slices.Sort(ratios)
	return ratios[len(ratios)/2]
}

// idle watches keys that nobody writes, until the process is ended. It prints their number once all have been read.
func idle() {
	ns := connect()
	var unread sync.WaitGroup
	unread.Add(*count)
	for i := range *count {
		go func() {
			for entry, err := range ns.Watch(ctx, "idle-"+strconv.Itoa(i)) {
				must(entry, err)
				unread.Done()
			}
		}()
	}
	unread.Wait()
	fmt.Println(*count)
	select {}
}
