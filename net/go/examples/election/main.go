// Election competes for leadership until it is interrupted, and prints each leader. It requires the linearizable
// namespace "locks".
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"annulus.invalid/annulus"
)

const key = "leader"

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: election ADDRESSES NAME")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := campaign(ctx, os.Args[1], os.Args[2]); ctx.Err() == nil {
		log.Fatal(err)
	}
}

func campaign(ctx context.Context, addresses, name string) error {
	client, err := annulus.Connect(ctx, addresses, &annulus.Config{Timeout: 10 * time.Second})
	if err != nil {
		return err
	}
	defer client.Close()
	locks, err := client.Namespace(ctx, "locks")
	if err != nil {
		return err
	}
	go observe(ctx, locks)
	for {
		lock, err := locks.Lock(ctx, key, annulus.Owner(name))
		if err != nil {
			return err
		}
		term, endTerm := context.WithCancel(lock.Context())
		detach := context.AfterFunc(ctx, endTerm)
		lead(term, lock.Token())
		detach()
		endTerm()
		if err := lock.Unlock(); err != nil {
			log.Print("the successor must wait for the TTL: ", err)
		}
	}
}

// lead stands for the leader's work, which must stop with the term, and send the token with each of its writes.
func lead(term context.Context, token uint64) {
	fmt.Println("leading with token", token)
	<-term.Done()
	fmt.Println("no longer leading")
}

func observe(ctx context.Context, locks *annulus.Namespace) {
	var last string
	for entry, err := range locks.Watch(ctx, key) {
		if err != nil {
			if ctx.Err() == nil {
				log.Print("cannot follow the leader: ", err)
			}
			return
		}
		leader := "none"
		if len(entry.Values) > 0 {
			_, leader, _ = strings.Cut(string(entry.Values[0].Data), " ")
		}
		// Each renewal of the lock is a new state too.
		if leader != last {
			fmt.Println("leader:", leader)
			last = leader
		}
	}
}
