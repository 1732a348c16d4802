package cluster

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// StartProxy starts a local proxy that listens on the loopback port, or on a free one if port is 0, and waits until it
// accepts connections. Callers need no password. In a secure cluster, the proxy logs in as a new user called name, so
// the cluster must be ready. [Cluster.Close] stops the proxy.
func (c *Cluster) StartProxy(ctx context.Context, name string, port int) (ProcessInfo, error) {
	address, err := proxyAddress(ctx, port)
	if err != nil {
		return ProcessInfo{}, err
	}
	flags, err := c.proxyFlags(ctx, name)
	if err != nil {
		return ProcessInfo{}, err
	}

	p := &process{
		name:    name,
		role:    RoleProxy,
		address: address,
		path:    c.opts.Binaries.Client,
		args:    append([]string{"proxy", "--listen", address}, flags...),
		logFile: c.LogFile(name),
	}
	c.mu.Lock()
	c.proxies = append(c.proxies, p)
	c.mu.Unlock()
	if err := c.start(p); err != nil {
		return ProcessInfo{}, err
	}

	return p.info(), p.waitListening(ctx)
}

func proxyAddress(ctx context.Context, port int) (string, error) {
	if port != 0 {
		return loopback(port), checkFree(ctx, loopback(port))
	}
	free, err := FreeAddresses(ctx, 1)
	if err != nil {
		return "", err
	}
	return free[0], nil
}

// proxyFlags returns the flags that connect the named proxy to the cluster.
func (c *Cluster) proxyFlags(ctx context.Context, name string) ([]string, error) {
	monitors := strings.ReplaceAll(strings.Join(c.MonitorURLs(), ","), "http://", "")
	if c.SecretFile() == "" {
		return []string{"--monitor", monitors, "--secret-file="}, nil
	}

	login := filepath.Join(c.opts.Dir, name+".login")
	if _, err := os.Stat(login); err != nil { // A reused directory already has the user.
		add := exec.CommandContext(ctx, c.opts.Binaries.Client, "user", "add", name, "--can", "write", "--write-login", login,
			"--monitor", monitors, "--secret-file", c.SecretFile())
		add.Env = environment()
		if output, err := add.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("add user %s: %w: %s", name, err, output)
		}
	}
	return []string{"--login", login, "--no-password"}, nil
}

// waitListening waits until the process accepts connections. It fails if the process exits first.
func (p *process) waitListening(ctx context.Context) error {
	for {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", p.address)
		if err == nil {
			return conn.Close()
		}
		if status := p.lastExit(); status != "" {
			return fmt.Errorf("%s failed to start: %s", p.name, status)
		}

		select {
		case <-ctx.Done():
			return fmt.Errorf("wait for %s to listen: %w", p.name, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
}
