// The words of commands and results.

package main

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"annulus.invalid/annulus"
)

var errUnsupported = errors.New("unknown command or option")

var argumentCounts = map[string]int{
	"get": 1, "put": 2, "delete": 1, "sleep": 1, "read": 1, "write": 2, "remove": 1, "append": 2, "get-many": 1,
	"put-many": 2, "pipeline": 2, "range": 1, "delete-range": 1, "scan": 0, "feed": 0, "login": 1, "load": 3,
	"mode": 0, "add": 2, "watch": 2, "lock": 1, "held": 1, "unlock": 1,
}

type command struct {
	name      string
	arguments [3]string
	namespace string
	options   []annulus.Option
	bounds    annulus.Bounds
	since     annulus.Cursor
}

func parse(words []string) (*command, error) {
	if len(words) == 0 {
		return nil, errUnsupported
	}
	count, known := argumentCounts[words[0]]
	if !known || len(words) <= count {
		return nil, errUnsupported
	}
	c := &command{name: words[0], namespace: "default"}
	copy(c.arguments[:], words[1:1+count])
	for _, word := range words[1+count:] {
		name, value, _ := strings.Cut(word, "=")
		if err := c.addOption(name, value); err != nil {
			return nil, err
		}
	}
	return c, nil
}

func (c *command) addOption(name, value string) (err error) {
	var option annulus.Option
	var number uint64
	var duration time.Duration
	switch name {
	case "ns":
		c.namespace = value
	case "from":
		c.bounds.From = decode(value)
	case "to":
		c.bounds.To = decode(value)
	case "prefix":
		c.bounds.Prefix = decode(value)
	case "since":
		c.since = annulus.Cursor(value)
	case "timeout":
		duration, err = parseMilliseconds(value)
		option = annulus.Timeout(duration)
	case "ttl":
		duration, err = parseMilliseconds(value)
		option = annulus.TTL(duration)
	case "wait":
		duration, err = parseMilliseconds(value)
		option = annulus.MaxWait(duration)
	case "owner":
		option = annulus.Owner(decode(value))
	case "context":
		option = annulus.WithContext([]byte(decode(value)))
	case "reverse":
		if value == "1" {
			option = annulus.Reverse()
		}
	case "limit":
		number, err = strconv.ParseUint(value, 10, 31)
		option = annulus.Limit(int(number))
	case "level":
		level, isNamed := map[string]annulus.Level{"quorum": annulus.Quorum, "all": annulus.All}[value]
		if !isNamed {
			number, err = strconv.ParseUint(value, 10, 6)
			level = annulus.Level(number)
		}
		option = annulus.Consistency(level)
	case "if":
		if option = annulus.IfAbsent(); value != "absent" {
			var version annulus.Version
			err = version.UnmarshalText([]byte(value))
			option = annulus.IfVersion(version)
		}
	default:
		return errUnsupported
	}
	c.options = append(c.options, option)
	return err
}

// parseMilliseconds returns a negative duration, which the driver refuses, for more than the type can contain.
func parseMilliseconds(text string) (time.Duration, error) {
	ms, err := strconv.ParseUint(text, 10, 64)
	if ms > uint64(math.MaxInt64/time.Millisecond) {
		return -1, err
	}
	return time.Duration(ms) * time.Millisecond, err
}

func decode(word string) string {
	bytes := make([]byte, 0, len(word))
	for i := 0; i < len(word); i++ {
		if word[i] != '%' {
			bytes = append(bytes, word[i])
		} else if i+2 < len(word) {
			b, _ := strconv.ParseUint(word[i+1:i+3], 16, 8)
			bytes, i = append(bytes, byte(b)), i+2
		}
	}
	return string(bytes)
}

func encode[T string | []byte](bytes T) string {
	const digits = "0123456789ABCDEF"
	if len(bytes) == 0 {
		return "%"
	}
	word := make([]byte, 0, len(bytes))
	for _, b := range []byte(bytes) {
		if b < '!' || b > '~' || b == '%' || b == ',' || b == '/' {
			word = append(word, '%', digits[b>>4], digits[b&15])
		} else {
			word = append(word, b)
		}
	}
	return string(word)
}

func decodeKey(word string) string {
	if group, item, isItem := strings.Cut(word, "/"); isItem {
		return annulus.ItemKey(decode(group), decode(item))
	}
	return decode(word)
}

func encodeKey(ns *annulus.Namespace, key string) string {
	if group, item, ok := annulus.SplitItemKey(key); ok && ns.HasItems() {
		return encode(group) + "/" + encode(item)
	}
	return encode(key)
}

func encodeValue(value annulus.Value) string {
	var expiry int64
	if !value.Expires.IsZero() {
		expiry = value.Expires.UnixMilli()
	}
	return fmt.Sprintf("%s,%v,%d", encode(value.Data), value.Version, expiry)
}
