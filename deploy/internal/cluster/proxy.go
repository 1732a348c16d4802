package cluster

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// ProxyOptions configures [Cluster.StartProxy].
type ProxyOptions struct {
	Name string // of the process, and of its user in a secure cluster
	// Port is the loopback port. If it is 0 or in use, the proxy listens on a free one.
	Port  int
	Flags []string // appended to the command line
	// Dial, if set, makes the proxy run on the host that [Options.Hosts] has for Name. It must connect from that host.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Binary is the path of the CLI. If it is empty, the cluster's is used.
	Binary string
}

// Proxy describes a local proxy.
type Proxy struct {
	Address string // host:port
	PID     int
	// PasswordFile contains the local password, if the cluster is secure and the flags do not say otherwise.
	PasswordFile string
}

// CacheHits returns the number of keys that the proxy has served from its read cache. It must not require a password.
func (p Proxy) CacheHits(ctx context.Context) (float64, error) {
	return p.Metric(ctx, `understudy_proxy_redis_cache_reads_total{result="hit"}`)
}

// Metric returns the value of a series, which must be spelled as in /metrics. The proxy must not require a password.
func (p Proxy) Metric(ctx context.Context, series string) (float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.Address+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return 0, err
	}
	defer func() { _ = resp.Body.Close() }()

	metrics, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}
	for line := range strings.Lines(string(metrics)) {
		if value, ok := strings.CutPrefix(line, series+" "); ok {
			return strconv.ParseFloat(strings.TrimSpace(value), 64)
		}
	}
	return 0, fmt.Errorf("scrape %s: %s, without %s", p.Address, resp.Status, series)
}

// StartProxy starts a local proxy, and waits until it accepts connections. A secure cluster must be ready, because the
// proxy gets a user with write access to all maps. The proxy can be killed and started by name, like any other process.
func (c *Cluster) StartProxy(ctx context.Context, o ProxyOptions) (Proxy, error) {
	address, err := proxyAddress(ctx, o.Port)
	if err != nil {
		return Proxy{}, err
	}

	var proxy Proxy
	monitors := strings.ReplaceAll(strings.Join(c.MonitorURLs(), ","), "http://", "")
	args := []string{"proxy", "--listen", address, "--monitor", monitors}
	if c.SecretFile() == "" {
		args = append(args, "--secret-file=")
	} else {
		login, err := c.ensureLogin(ctx, o.Name, monitors)
		if err != nil {
			return Proxy{}, err
		}
		args = append(args, "--login", login)
		proxy.PasswordFile = login + ".local-password"
	}

	p := &process{
		name:    o.Name,
		role:    RoleProxy,
		address: address,
		path:    cmp.Or(o.Binary, c.opts.Binaries.Client),
		args:    append(args, o.Flags...),
		logFile: c.LogFile(o.Name),
	}
	if o.Dial != nil {
		p.hosts = c.opts.Hosts
	}

	c.mu.Lock()
	c.proxies = append(c.proxies, p)
	c.mu.Unlock()
	if err := c.start(p); err != nil {
		return Proxy{}, err
	}

	proxy.Address = address
	proxy.PID = p.pid()
	return proxy, p.waitListening(ctx, &http.Transport{DialContext: o.Dial, DisableKeepAlives: true})
}

func proxyAddress(ctx context.Context, port int) (string, error) {
	if port != 0 && checkFree(ctx, loopback(port)) == nil {
		return loopback(port), nil
	}
	free, err := FreeAddresses(ctx, 1)
	if err != nil {
		return "", err
	}
	return free[0], nil
}

// ensureLogin adds a user, unless a reused directory already has it, and returns its login file.
func (c *Cluster) ensureLogin(ctx context.Context, name, monitors string) (string, error) {
	login := filepath.Join(c.opts.Dir, name+".login")
	if _, err := os.Stat(login); err == nil {
		return login, nil
	}

	add := exec.CommandContext(ctx, c.opts.Binaries.Client, "user", "add", name, "--can", "write", "--write-login", login,
		"--monitor", monitors, "--secret-file", c.SecretFile())
	add.Env = environment()
	if output, err := add.CombinedOutput(); err != nil {
		return "", fmt.Errorf("add user %s: %w: %s", name, err, output)
	}
	return login, nil
}

// waitListening waits until the proxy responds, and so has created its password. It fails if the process exits first.
func (p *process) waitListening(ctx context.Context, transport *http.Transport) error {
	client := &http.Client{Transport: transport}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.address+"/livez", nil)
	if err != nil {
		return err
	}

	for {
		res, err := client.Do(req)
		if err == nil {
			return res.Body.Close()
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
