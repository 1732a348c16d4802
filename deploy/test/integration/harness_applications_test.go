package integration

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/client/proxy"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// This file starts the programs through which applications use the cluster.

// library opens a library client for the cluster.
func (c *cluster) library() *understudy.Client {
	lib, err := understudy.Open(understudy.Options{
		Monitors: []string{monitorAddress}, Dial: c.net.Host(libraryHost).Dial, SecretFile: c.encryption(libraryHost).SecretFile,
		Log: c.logs.logger().With().Str("host", libraryHost).Logger(),
	})
	require.NoError(c.t, err)
	return lib
}

func (c *cluster) backupClient() *backupClient {
	bc := &backupClient{c: c, lib: c.library()}
	c.t.Cleanup(bc.lib.Close)
	bc.Cluster = backup.Cluster{
		Primary: bc.lib.Service, Standby: rpc.ClientOptions{Dial: c.clientDial(libraryHost)}, Progress: func(string, string, int, int) {},
		Request: func(ctx context.Context, method, path string, message, response any) (err error) {
			for range 50 {
				if err = httpx.Call(ctx, c.http.http, method, monitorAddress, path, message, response); !problem.CodeOf(err).Meaning().Retryable {
					break
				}
				time.Sleep(100 * time.Millisecond)
			}
			return err
		},
	}
	return bc
}

// startProxy starts a proxy with a login file, which is stopped when the test ends.
func (c *cluster) startProxy(loginFile, home string, change ...func(*proxy.Options)) localProxy {
	return c.startProxyOn(proxyHost, loginFile, home, change...)
}

// startProxyOn is like startProxy, for any host.
func (c *cluster) startProxyOn(hostName, loginFile, home string, change ...func(*proxy.Options)) localProxy {
	return c.startProxyAs(hostName, secure.Credentials{LoginFile: loginFile}, home, change...)
}

// startProxyAs is like startProxyOn, for any credentials.
func (c *cluster) startProxyAs(
	hostName string, as secure.Credentials, home string, change ...func(*proxy.Options),
) localProxy {
	host := c.net.Host(hostName)
	address := hostName + ":7379"
	login, err := secure.NewLogin(as, withoutClosingAlerts(host.Dial), zerolog.Nop())
	require.NoError(c.t, err)

	listen := func(address string) net.Listener {
		ln, err := host.Listen(c.t.Context(), address)
		require.NoError(c.t, err)
		return ln
	}
	passwordFile := filepath.Join(c.t.TempDir(), "local-password")
	require.NoError(c.t, os.WriteFile(passwordFile, []byte(proxyPassword+"\n"), 0o600))
	sockets := &proxy.Sockets{
		Clients:      []proxy.Socket{{Listener: listen(address), Address: address, Passwords: []string{proxyPassword}}},
		PasswordFile: passwordFile,
		Health:       listen(hostName + ":7380"),
	}
	o := proxy.Options{
		Login:     login,
		Map:       home,
		Memory:    proxy.DefaultMemory,
		OpenFiles: 1 << 20,
		Log:       c.logs.logger(),
	}
	if file := login.File(); file != nil {
		o.Addresses = file.Addresses()
	} else {
		o.Addresses = c.addresses()
	}
	for _, fn := range change {
		fn(&o)
	}

	running := startProcess(func(ctx context.Context) error { return proxy.Run(ctx, sockets, o) })
	p := localProxy{c, hostName, running, newClient(host.Dial), passwordFile}
	c.t.Cleanup(func() {
		p.app.close()
		require.NoError(c.t, running.stop())
	})
	return p
}

// startProxies starts a proxy for the map default at each one-way distance from the cluster.
func (c *cluster) startProxies(delays ...time.Duration) []localProxy {
	login := c.loginFile("shop", "")

	var proxies []localProxy
	for i, delay := range delays {
		host := fmt.Sprint("web", i+1)
		c.setProxyDistance(host, delay)
		proxies = append(proxies, c.startProxyOn(host, login, protocol.DefaultMapName))
	}
	return proxies
}

func (c *cluster) setProxyDistance(host string, delay time.Duration) {
	for _, server := range c.hosts() {
		c.setLink(host, server, memnet.Link{Delay: delay, Jitter: 100 * time.Microsecond})
	}
}

func (c *cluster) read(name, key string) string {
	resp := c.http.send(http.MethodGet, c.loadTarget+wire.PathMaps+"/"+name+"/kv/"+key, "")
	if resp.code() != "" {
		return string(resp.code())
	}
	return string(resp.body)
}

func (c *cluster) staleRead(name, path string) response {
	return c.http.send(http.MethodGet, address(name)+path, "", wire.HeaderConsistency, wire.Stale)
}

func (c *cluster) timedPut(path, value string) time.Duration {
	c.t.Helper()
	start := time.Now()
	resp := c.http.send(http.MethodPut, monitorAddress+path, value)
	require.Equal(c.t, http.StatusNoContent, resp.status, "%v %s", resp.err, resp.body)
	return time.Since(start)
}
