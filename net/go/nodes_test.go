//go:build unix

// Three real nodes from the program in ANNULUS_BIN.

package annulus_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"annulus.invalid/annulus"
)

type nodes struct {
	program   string
	directory string
	addresses []string // Three for clients, then three for peers.
	processes [3]*exec.Cmd
	login     string // Of an administrator.
	client    *annulus.Client
}

func startNodes(t *testing.T) *nodes {
	n := &nodes{program: os.Getenv("ANNULUS_BIN"), directory: t.TempDir()}
	if n.program == "" {
		t.Skip("set ANNULUS_BIN to the path of the program annulus")
	}
	// These ports are below those of outgoing connections, so they stay free while a node restarts.
	for _, offset := range rand.Perm(500) {
		if listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", 22500+offset)); err == nil {
			listener.Close()
			if n.addresses = append(n.addresses, listener.Addr().String()); len(n.addresses) == 6 {
				break
			}
		}
	}
	t.Cleanup(func() {
		for i := range n.processes {
			if n.kill(i); t.Failed() {
				log, _ := os.ReadFile(n.path(i) + ".log")
				t.Logf("the log of %s ends with:\n%s", n.addresses[i], log[max(0, len(log)-2000):])
			}
		}
	})
	for i := range n.processes {
		n.start(i)
	}
	for i := range n.processes {
		n.awaitReady(t, i)
	}
	n.run(t, "status", "--wait", "--all-up")
	n.login = n.run(t, "user", "add", "ann", "--admin")
	n.client = n.connect(t, n.login, annulus.Config{})
	return n
}

func (n *nodes) path(i int) string { return filepath.Join(n.directory, fmt.Sprint(i)) }

func (n *nodes) start(i int) {
	log := must(os.Create(n.path(i) + ".log"))
	defer log.Close()
	process := exec.Command(n.program, "serve", "--data-dir", n.path(i), "--listen", n.addresses[i],
		"--peer-listen", n.addresses[3+i], "--join", strings.Join(n.addresses[3:], ","), "--admin-listen", "off",
		"--shards", "2", "--memory", "512MiB", "--spin", "0s", "--segment-size", "4MiB", "--partition-bits", "9")
	process.Stdout, process.Stderr = log, log
	n.processes[i] = must(process, process.Start())
}

func (n *nodes) awaitReady(t *testing.T, i int) {
	eventually(t, "the node is ready", func() bool {
		return bytes.Contains(must(os.ReadFile(n.path(i)+".log")), []byte("annulus ready"))
	})
}

func (n *nodes) kill(i int) {
	if process := n.processes[i]; process != nil {
		process.Process.Kill()
		process.Wait()
	}
}

// run returns the output of a command of the command line.
func (n *nodes) run(t *testing.T, arguments ...string) string {
	t.Helper()
	command := exec.Command(n.program, arguments...)
	command.Env = []string{"HOME=" + n.directory, "ANNULUS_TIMEOUT=30s", "ANNULUS_ADDR=" + n.addresses[0]}
	if n.login != "" {
		command.Env[2] = "ANNULUS_LOGIN=" + n.login
	}
	var messages bytes.Buffer
	command.Stderr = &messages
	output, err := command.Output()
	if err != nil {
		t.Fatalf("annulus %v: %v: %s", arguments, err, &messages)
	}
	return strings.TrimSpace(string(output))
}

// connect allows for a node that has not learned of a new user yet.
func (n *nodes) connect(t *testing.T, login string, config annulus.Config) (client *annulus.Client) {
	t.Helper()
	config.Timeout, config.ConnectTimeout = patience, patience
	eventually(t, "the login is accepted", func() bool {
		client, _ = annulus.Connect(ctx, login, &config)
		return client != nil
	})
	t.Cleanup(func() { client.Close() })
	return client
}

func (n *nodes) create(t *testing.T, name string, flags ...string) *annulus.Namespace {
	t.Helper()
	n.run(t, append([]string{"ns", "create", name}, flags...)...)
	return must(n.client.Namespace(ctx, name))
}
