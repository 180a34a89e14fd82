// The commands, each as calls of the driver.

package main

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"strconv"
	"strings"
	"time"

	"annulus.invalid/annulus"
)

// perform returns the words of the result, which count only if there is no error.
func (s *session) perform(c *command) ([]string, error) {
	ctx, ok := context.Background(), []string{"ok"}
	switch c.name {
	case "sleep":
		pause, err := parseMilliseconds(c.arguments[0])
		time.Sleep(pause)
		return ok, err
	case "login":
		return ok, s.client.SetLogin(ctx, c.arguments[0])
	}
	ns, err := s.namespace(c.namespace)
	if err != nil {
		return nil, err
	}
	first, second := c.arguments[0], c.arguments[1]
	switch c.name {
	case "get":
		value, err := ns.Get(ctx, decodeKey(first), c.options...)
		if errors.Is(err, annulus.ErrNotFound) {
			return []string{"absent"}, nil
		}
		return []string{"value", encode(value)}, err
	case "put":
		_, err := ns.Put(ctx, decodeKey(first), []byte(decode(second)), c.options...)
		return ok, err
	case "delete":
		_, err := ns.Delete(ctx, decodeKey(first), c.options...)
		return ok, err
	case "read":
		entry, err := ns.Read(ctx, decodeKey(first), c.options...)
		ok = append(ok, encode(entry.Context))
		for _, value := range entry.Values {
			ok = append(ok, encodeValue(value))
		}
		return ok, err
	case "write":
		return describeWrite(ns.Put(ctx, decodeKey(first), []byte(decode(second)), c.options...))
	case "remove":
		return describeWrite(ns.Delete(ctx, decodeKey(first), c.options...))
	case "append":
		value, err := ns.Update(ctx, decodeKey(first), func(current annulus.Entry) ([]byte, error) {
			old, err := current.Value()
			if errors.Is(err, annulus.ErrNotFound) {
				err = nil
			}
			return append(old, decode(second)...), err
		}, c.options...)
		return []string{"value", encode(value)}, err
	case "get-many":
		var ops []annulus.Op
		for key := range strings.SplitSeq(first, ",") {
			ops = append(ops, annulus.ReadOp(decodeKey(key)))
		}
		for _, result := range ns.Batch(ctx, ops, c.options...) {
			value, err := result.Entry.Value()
			ok = append(ok, describeEntry("value,"+encode(value), cmp.Or(result.Err, err)))
		}
		return ok, nil
	case "put-many":
		var ops []annulus.Op
		keys, values := strings.Split(first, ","), strings.Split(second, ",")
		if len(keys) != len(values) {
			return nil, errUnsupported
		}
		for i, key := range keys {
			ops = append(ops, annulus.PutOp(decodeKey(key), []byte(decode(values[i]))))
		}
		for _, result := range ns.Batch(ctx, ops, c.options...) {
			ok = append(ok, describeEntry("ok", result.Err))
		}
		return ok, nil
	case "pipeline":
		for value := range strings.SplitSeq(second, ",") {
			_, err := ns.Put(ctx, decodeKey(first), []byte(decode(value)), c.options...)
			ok = append(ok, describeEntry("ok", err))
		}
		return ok, nil
	case "range":
		name := func(entry annulus.Entry) string { return encode(entry.Item()) }
		return describeEntries(ns.Range(ctx, decode(first), c.bounds, c.options...), name)
	case "delete-range":
		count, err := ns.DeleteRange(ctx, decode(first), c.bounds, c.options...)
		return append(ok, strconv.Itoa(count)), err
	case "scan":
		name := func(entry annulus.Entry) string { return encodeKey(ns, entry.Key) }
		return describeEntries(ns.Scan(ctx, c.options...), name)
	case "feed":
		return readFeed(ctx, ns, c)
	case "mode":
		return append(ok, string(ns.Mode())), nil
	case "add":
		delta, err := strconv.ParseInt(second, 10, 64)
		if err != nil {
			return nil, err
		}
		sum, err := ns.Add(ctx, decodeKey(first), delta, c.options...)
		return append(ok, strconv.FormatInt(sum, 10)), err
	case "watch":
		return watch(ctx, ns, c)
	case "lock", "held", "unlock":
		return s.useLock(ctx, ns, c)
	}
	return load(ctx, ns, c.arguments)
}

func watch(ctx context.Context, ns *annulus.Namespace, c *command) ([]string, error) {
	count, err := strconv.Atoi(c.arguments[1])
	if err != nil {
		return nil, err
	}
	words := []string{"ok"}
	for entry, err := range ns.Watch(ctx, decodeKey(c.arguments[0])) {
		if err != nil {
			return nil, err
		}
		value, err := entry.Value()
		if words = append(words, describeEntry("value,"+encode(value), err)); len(words) > count {
			break
		}
	}
	return words, nil
}

func (s *session) useLock(ctx context.Context, ns *annulus.Namespace, c *command) ([]string, error) {
	name := c.namespace + " " + c.arguments[0]
	kept, isKept := s.locks.Load(name)
	switch {
	case c.name == "lock":
		lock, err := ns.Lock(ctx, decodeKey(c.arguments[0]), c.options...)
		if err != nil {
			return nil, err
		}
		s.locks.Store(name, lock)
		return []string{"ok", strconv.FormatUint(lock.Token(), 10)}, nil
	case c.name == "held" && isKept && kept.(*annulus.Lock).Held():
		return []string{"ok", "yes"}, nil
	case c.name == "held":
		return []string{"ok", "no"}, nil
	case isKept:
		return []string{"ok"}, kept.(*annulus.Lock).Unlock()
	}
	return []string{"ok"}, nil
}

func describeWrite(written annulus.Written, err error) ([]string, error) {
	return []string{"ok", written.Version.String(), encode(written.Context)}, err
}

func describeEntry(success string, err error) string {
	switch {
	case err == nil:
		return success
	case errors.Is(err, annulus.ErrNotFound):
		return "absent"
	}
	return errorWord(err)
}

func describeEntries(entries iter.Seq2[annulus.Entry, error], name func(annulus.Entry) string) ([]string, error) {
	words := []string{"ok"}
	for entry, err := range entries {
		if err != nil {
			return nil, err
		}
		for _, value := range entry.Values {
			words = append(words, name(entry)+","+encode(value.Data))
		}
	}
	return words, nil
}

func readFeed(ctx context.Context, ns *annulus.Namespace, c *command) ([]string, error) {
	words := []string{"ok", ""}
	for page, err := range ns.Changes(ctx, c.since, annulus.KeyPrefix(c.bounds.Prefix)) {
		if err != nil {
			return nil, err
		}
		words[1] = string(page.Cursor)
		for _, change := range page.Changes {
			word := encodeKey(ns, change.Key) + "," + change.Version.String()
			if !change.Deleted {
				word += "," + encode(change.Data)
			}
			words = append(words, word)
		}
	}
	return words, nil
}

func load(ctx context.Context, ns *annulus.Namespace, arguments [3]string) ([]string, error) {
	callers, callersErr := strconv.Atoi(arguments[0])
	count, countErr := strconv.Atoi(arguments[1])
	keyCount, keyCountErr := strconv.Atoi(arguments[2])
	if cmp.Or(callersErr, countErr, keyCountErr) != nil || callers < 1 || keyCount < 1 {
		return nil, errUnsupported
	}
	type tally struct {
		found int
		err   error
	}
	tallies := make(chan tally)
	for caller := range callers {
		go func() {
			var t tally
			for i := caller; i < count && t.err == nil; i += callers {
				var key [24]byte
				if _, err := ns.Get(ctx, string(strconv.AppendInt(append(key[:0], "key"...), int64(i%keyCount), 10))); err == nil {
					t.found++
				} else if !errors.Is(err, annulus.ErrNotFound) {
					t.err = err
				}
			}
			tallies <- t
		}()
	}
	var total tally
	for range callers {
		t := <-tallies
		total = tally{total.found + t.found, cmp.Or(total.err, t.err)}
	}
	return []string{"ok", strconv.Itoa(total.found)}, total.err
}
