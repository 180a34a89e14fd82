// The Go clients of ../run.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

var errWrong = errors.New("wrong result")

type client interface {
	// roundTrip writes a key and reads it again.
	roundTrip(ctx context.Context, key, value string) (string, error)
	// useFeature tests what is special about the library.
	useFeature(ctx context.Context, key string) error
	// list returns the keys of each node.
	list(ctx context.Context) ([][]string, error)
}

type goRedis struct{ redis.UniversalClient }

func (c goRedis) roundTrip(ctx context.Context, key, value string) (string, error) {
	if err := c.Set(ctx, key, value, time.Hour).Err(); err != nil {
		return "", err
	}
	return c.Get(ctx, key).Result()
}

// useFeature takes, extends and releases a lock, twice.
func (c goRedis) useFeature(ctx context.Context, key string) error {
	locks := redsync.New(goredis.NewPool(c.UniversalClient))
	for range 2 {
		lock := locks.NewMutex(key, redsync.WithExpiry(time.Hour))
		if err := lock.TryLockContext(ctx); err != nil {
			return err
		}
		if locks.NewMutex(key).TryLockContext(ctx) == nil {
			return fmt.Errorf("%w: the lock has two holders", errWrong)
		}
		_, extendErr := lock.ExtendContext(ctx)
		_, unlockErr := lock.UnlockContext(ctx)
		if err := errors.Join(extendErr, unlockErr); err != nil {
			return err
		}
	}
	return nil
}

func (c goRedis) list(ctx context.Context) (all [][]string, err error) {
	var mutex sync.Mutex
	add := func(ctx context.Context, node *redis.Client) error {
		keys, err := node.Keys(ctx, "fixed:*").Result()
		mutex.Lock()
		defer mutex.Unlock()
		all = append(all, keys)
		return err
	}
	switch db := c.UniversalClient.(type) {
	case *redis.ClusterClient:
		err = db.ForEachMaster(ctx, add)
	case *redis.Client:
		err = add(ctx, db)
	}
	return all, err
}

type rueidisClient struct{ rueidis.Client }

func (c rueidisClient) roundTrip(ctx context.Context, key, value string) (string, error) {
	if err := c.Do(ctx, c.B().Set().Key(key).Value(value).Build()).Error(); err != nil {
		return "", err
	}
	return c.Do(ctx, c.B().Get().Key(key).Build()).ToString()
}

// useFeature reads a changing key through the client-side cache.
func (c rueidisClient) useFeature(ctx context.Context, key string) error {
	for _, value := range []string{"a", "b", "c"} {
		if _, err := c.roundTrip(ctx, key, value); err != nil {
			return err
		}
		cached, err := c.DoCache(ctx, c.B().Get().Key(key).Cache(), time.Hour).ToString()
		if err != nil {
			return err
		}
		if cached != value {
			return fmt.Errorf("%w: the cache returned %q after %q", errWrong, cached, value)
		}
	}
	return nil
}

func (c rueidisClient) list(ctx context.Context) (all [][]string, err error) {
	for _, node := range c.Nodes() {
		keys, err := node.Do(ctx, node.B().Keys().Pattern("fixed:*").Build()).AsStrSlice()
		if err != nil {
			return nil, err
		}
		all = append(all, keys)
	}
	return all, nil
}

func run(c client, name, action string) (any, error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if action != "use" {
		keys, err := c.list(ctx)
		if action == "nodes" {
			return len(keys), err
		}
		return strings.Join(slices.Concat(keys...), " "), err
	}
	value := fmt.Sprint(time.Now().UnixNano())
	for number := range 300 {
		found, err := c.roundTrip(ctx, fmt.Sprint(name, ":", number), value)
		if err != nil {
			return nil, err
		}
		if found != value {
			return nil, errWrong
		}
	}
	return "", c.useFeature(ctx, name+":"+value)
}

func main() {
	plain, cluster, password := "127.0.0.1:"+os.Args[1], "127.0.0.1:"+os.Args[2], os.Args[3]
	clusterOptions := &redis.ClusterOptions{Addrs: []string{cluster}, Password: password}
	clients := map[string]client{
		"go-redis":         goRedis{redis.NewClient(&redis.Options{Addr: plain, Password: password})},
		"go-redis-cluster": goRedis{redis.NewClusterClient(clusterOptions)},
	}
	for name, address := range map[string]string{"rueidis": plain, "rueidis-cluster": cluster} {
		c, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, Password: password})
		if err != nil {
			log.Fatal(name, ": ", err)
		}
		clients[name] = rueidisClient{c}
	}
	fmt.Println(strings.Join(slices.Sorted(maps.Keys(clients)), " "))
	for {
		var name, action string
		if _, err := fmt.Scanln(&name, &action); err != nil {
			return
		}
		switch result, err := run(clients[name], name, action); {
		case err == nil:
			fmt.Println("ok", result)
		case errors.Is(err, errWrong):
			fmt.Printf("wrong %q\n", err)
		default:
			fmt.Printf("error %q\n", err)
		}
	}
}
