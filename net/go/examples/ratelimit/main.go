// Ratelimit makes five requests for a user who is allowed three per hour. It requires the linearizable namespace
// "counters".
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"annulus.invalid/annulus"
)

const (
	limit  = 3
	window = time.Hour
)

// allow counts a request. The first one starts the window, because the TTL applies only to a new key.
func allow(ctx context.Context, counters *annulus.Namespace, user string) (bool, error) {
	count, err := counters.Add(ctx, "requests:"+user, 1, annulus.TTL(window))
	return err == nil && count <= limit, err
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: ratelimit ADDRESSES USER")
	}
	ctx := context.Background()
	client, err := annulus.Connect(ctx, os.Args[1], &annulus.Config{Timeout: 10 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	counters, err := client.Namespace(ctx, "counters")
	if err != nil {
		log.Fatal(err)
	}
	for range 5 {
		switch isAllowed, err := allow(ctx, counters, os.Args[2]); {
		case err != nil:
			log.Fatal(err)
		case isAllowed:
			fmt.Println("allowed")
		default:
			fmt.Println("denied")
		}
	}
}
