// Replacing the login of a running client.

package cluster

import (
	"context"
	"slices"
	"time"

	"annulus.invalid/annulus/internal/login"
)

const (
	// secretSpreadTime is how long a rejected login is tried again, because the nodes may not know its secret yet.
	secretSpreadTime = time.Second
	secretRetryPause = 100 * time.Millisecond
)

// SetLogin replaces the login once a node has accepted it, and retires the connections that used the old one. A login
// without a fingerprint keeps the previous one, so that a rotation never turns TLS off.
func (c *Cluster) SetLogin(ctx context.Context, login *login.Login, patience time.Duration) error {
	c.mu.Lock()
	if login.Fingerprint == nil {
		login.Fingerprint = c.login.Fingerprint
	}
	c.mu.Unlock()
	if err := c.prove(ctx, *login, patience); c.ctx.Err() != nil {
		return ErrClosed
	} else if err != nil {
		return err
	}
	c.useLogin(login)
	return nil
}

func (c *Cluster) useLogin(login *login.Login) {
	c.mu.Lock()
	c.login, c.lastError = login, nil
	for _, node := range c.ring.Load().nodes {
		node.dialError, node.givenError = nil, nil
	}
	c.mu.Unlock()
	for _, conn := range c.allConns() {
		if conn.login != login {
			conn.retire()
		}
	}
	if sibling := c.sibling.Load(); sibling != nil {
		sibling.useLogin(login)
	}
}

// prove connects a separate client to any node, so that a rejection does not affect the running calls.
func (c *Cluster) prove(ctx context.Context, trial login.Login, patience time.Duration) error {
	var addresses []string
	c.mu.Lock()
	config, id := c.config, c.id
	for _, node := range c.ring.Load().nodes {
		addresses = append(addresses, node.address, node.givenAddress)
	}
	c.mu.Unlock()
	addresses, trial.Addresses = slices.Concat(trial.Addresses, addresses), nil
	for _, address := range addresses {
		if address != "" && !slices.Contains(trial.Addresses, address) {
			trial.Addresses = append(trial.Addresses, address)
		}
	}
	config.DataCentre = ""

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()
	for end := Now() + secretSpreadTime; ; {
		other, err := connect(ctx, &trial, config, id, patience)
		if err == nil {
			other.Close()
			return nil
		}
		if !IsRefusal(err) || Now() >= end || c.Sleep(ctx, secretRetryPause) != nil {
			return err
		}
	}
}
