// The Go clients of ../run.py.
package main

import (
	"context"
	"errors"
	"fmt"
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
	set(ctx context.Context, key, value string) error
	get(ctx context.Context, key string) (string, error)
	// useFeature tests what is special about the library.
	useFeature(ctx context.Context, key string) error
	// list returns the keys of each node.
	list(ctx context.Context) ([][]string, error)
}

type goRedis struct{ redis.UniversalClient }

func (c goRedis) set(ctx context.Context, key, value string) error {
	return c.Set(ctx, key, value, time.Hour).Err()
}

func (c goRedis) get(ctx context.Context, key string) (string, error) {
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

func (c rueidisClient) set(ctx context.Context, key, value string) error {
	return c.Do(ctx, c.B().Set().Key(key).Value(value).Build()).Error()
}

func (c rueidisClient) get(ctx context.Context, key string) (string, error) {
	return c.Do(ctx, c.B().Get().Key(key).Build()).ToString()
}

// useFeature reads a changing key through the client-side cache.
func (c rueidisClient) useFeature(ctx context.Context, key string) error {
	for _, value := range []string{"a", "b", "c"} {
		if err := c.set(ctx, key, value); err != nil {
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

func connect(name string) (client, error) {
	address, password := "127.0.0.1:"+os.Args[1], os.Args[3]
	if strings.HasSuffix(name, "-cluster") {
		address = "127.0.0.1:" + os.Args[2]
	}
	switch strings.TrimPrefix(name, "idle-") {
	case "go-redis":
		return goRedis{redis.NewClient(&redis.Options{Addr: address, Password: password})}, nil
	case "go-redis-cluster":
		return goRedis{redis.NewClusterClient(&redis.ClusterOptions{Addrs: []string{address}, Password: password})}, nil
	}
	c, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, Password: password})
	return rueidisClient{c}, err
}

func expect(ctx context.Context, c client, key, value string) error {
	found, err := c.get(ctx, key)
	isMissing := errors.Is(err, redis.Nil) || rueidis.IsRedisNil(err)
	if isMissing || (err == nil && found != value) {
		return fmt.Errorf("%w: %s is %q instead of %q", errWrong, key, found, value)
	}
	return err
}

func run(clients map[string]client, name, action string) (any, error) {
	if clients[name] == nil {
		c, err := connect(name)
		if err != nil {
			return nil, err
		}
		clients[name] = c
	}
	c := clients[name]
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if action == "read" {
		for number := range 200 {
			if err := expect(ctx, c, fmt.Sprint("fixed:", number), "v"); err != nil {
				return nil, err
			}
		}
		return "", nil
	}
	if action != "use" {
		keys, err := c.list(ctx)
		if action == "nodes" {
			return len(keys), err
		}
		return strings.Join(slices.Concat(keys...), " "), err
	}
	value := fmt.Sprint(time.Now().UnixNano())
	for number := range 10 {
		key := fmt.Sprint(name, ":", number)
		if err := c.set(ctx, key, value); err != nil {
			return nil, err
		}
		if err := expect(ctx, c, key, value); err != nil {
			return nil, err
		}
	}
	return "", c.useFeature(ctx, name+":"+value)
}

func main() {
	clients := map[string]client{}
	fmt.Println("go-redis go-redis-cluster rueidis rueidis-cluster")
	for {
		var name, action string
		if _, err := fmt.Scanln(&name, &action); err != nil {
			return
		}
		switch result, err := run(clients, name, action); {
		case err == nil:
			fmt.Println("ok", result)
		case errors.Is(err, errWrong):
			fmt.Printf("wrong %q\n", err)
		default:
			fmt.Printf("error %q\n", err)
		}
	}
}
