package cluster

import (
	"testing"
	"time"

	"annulus.invalid/annulus/internal/wire"
)

func TestWaitingFeedIsNotSilence(t *testing.T) {
	c, now := &Conn{health: new(shardHealth)}, Now()
	c.appendRequest(c.share(Share{}), wire.OpChanges, 0, nil, now-3*time.Hour, time.Second)
	if c.isQuietFor(time.Nanosecond) {
		t.Error("CHANGES alone makes the connection silent")
	}
	get := c.appendRequest(c.share(Share{}), wire.OpGet, 0, nil, now-time.Hour, time.Second)
	if !c.isQuietFor(time.Hour) || c.isQuietFor(2*time.Hour) {
		t.Error("the silence does not begin with the GET")
	}
	if c.release(get, Result{}); c.isQuietFor(time.Nanosecond) {
		t.Error("the silence outlasts the GET")
	}
}
