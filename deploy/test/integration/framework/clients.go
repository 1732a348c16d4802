package framework

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/backup"
	"understudy.example/client/proxy"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// Clients sends requests, and starts libraries, proxies and background loads.
type Clients struct{ *Cluster }

// This file starts the programs through which applications use the cluster.

// Library opens a library client for the cluster.
func (c Clients) Library() *understudy.Client {
	lib, err := understudy.Open(understudy.Options{
		Monitors: []string{MonitorAddress}, Dial: c.Net.Host(LibraryHost).Dial, SecretFile: c.Encryption(LibraryHost).SecretFile,
		Log: c.Logs.Logger().With().Str("host", LibraryHost).Logger(),
	})
	require.NoError(c.T, err)
	return lib
}

// Backup returns a client for backups and restores, which is closed with the test.
func (c Clients) Backup() *BackupClient {
	bc := &BackupClient{C: c.Cluster, Lib: c.Library()}
	c.T.Cleanup(bc.Lib.Close)
	bc.Cluster = backup.Cluster{
		Primary: bc.Lib.Service, Standby: rpc.ClientOptions{Dial: c.ClientDial(LibraryHost)}, Progress: func(string, string, int, int) {},
		Request: func(ctx context.Context, method, path string, message, response any) (err error) {
			for range 50 {
				if err = httpx.Call(ctx, c.HTTP.HTTP, method, MonitorAddress, path, message, response); !problem.CodeOf(err).Meaning().Retryable {
					break
				}
				time.Sleep(100 * time.Millisecond)
			}
			return err
		},
	}
	return bc
}

// StartProxy starts a proxy with a login file, which is stopped when the test ends.
func (c Clients) StartProxy(loginFile, home string, change ...func(*proxy.Options)) LocalProxy {
	return c.StartProxyOn(ProxyHost, loginFile, home, change...)
}

// StartProxyOn is like Clients.StartProxy, for any host.
func (c Clients) StartProxyOn(hostName, loginFile, home string, change ...func(*proxy.Options)) LocalProxy {
	return c.StartProxyAs(hostName, secure.Credentials{LoginFile: loginFile}, home, change...)
}

// StartProxyAs is like Clients.StartProxyOn, for any credentials.
func (c Clients) StartProxyAs(
	hostName string, as secure.Credentials, home string, change ...func(*proxy.Options),
) LocalProxy {
	host := c.Net.Host(hostName)
	address := hostName + ":7379"
	login, err := secure.NewLogin(as, WithoutClosingAlerts(host.Dial), zerolog.Nop())
	require.NoError(c.T, err)

	listen := func(address string) net.Listener {
		ln, err := host.Listen(c.T.Context(), address)
		require.NoError(c.T, err)
		return ln
	}
	passwordFile := filepath.Join(c.T.TempDir(), "local-password")
	require.NoError(c.T, os.WriteFile(passwordFile, []byte(ProxyPassword+"\n"), 0o600))
	sockets := &proxy.Sockets{
		Clients:      []proxy.Socket{{Listener: listen(address), Address: address, Passwords: []string{ProxyPassword}}},
		PasswordFile: passwordFile,
		Health:       listen(hostName + ":7380"),
	}
	o := proxy.Options{
		Login:     login,
		Map:       home,
		Memory:    proxy.DefaultMemory,
		OpenFiles: 1 << 20,
		Log:       c.Logs.Logger(),
	}
	if file := login.File(); file != nil {
		o.Addresses = file.Addresses()
	} else {
		o.Addresses = c.Addresses()
	}
	for _, fn := range change {
		fn(&o)
	}

	running := StartProcess(func(ctx context.Context) error { return proxy.Run(ctx, sockets, o) })
	p := LocalProxy{c.Cluster, hostName, running, NewClient(host.Dial), passwordFile}
	c.T.Cleanup(func() {
		p.App.Close()
		require.NoError(c.T, running.Stop())
	})
	return p
}

// Near returns an option that gives a proxy the local node, the clock and the shared memory of a node's machine.
func (c Clients) Near(node string) func(*proxy.Options) {
	local, machine := c.HTTP.advertised(NodeAt(node)), c.Clock(c.HTTP.Host(node))
	return func(o *proxy.Options) {
		o.IsLocal = func(address string) bool { return address == local }
		o.SharedMemory = machine.memory
		o.Uptime = machine.uptime
	}
}

// StartProxies starts a proxy for the map default at each one-way distance from the cluster.
func (c Clients) StartProxies(delays ...time.Duration) []LocalProxy {
	login := c.Admin.LoginFile("shop", "")

	var proxies []LocalProxy
	for i, delay := range delays {
		host := fmt.Sprint("web", i+1)
		c.Network.SetProxyDistance(host, delay)
		proxies = append(proxies, c.StartProxyOn(host, login, protocol.DefaultMapName))
	}
	return proxies
}

// Read returns the value of key in the named map, or the error's code.
func (c Clients) Read(name, key string) string {
	resp := c.HTTP.Send(http.MethodGet, c.LoadTarget+wire.PathMaps+"/"+name+"/kv/"+key, "")
	if resp.Code() != "" {
		return string(resp.Code())
	}
	return string(resp.Body)
}

// StaleRead gets path from the named node's own replica.
func (c Clients) StaleRead(name, path string) Response {
	return c.HTTP.Send(http.MethodGet, NodeAt(name)+path, "", wire.HeaderConsistency, wire.Stale)
}

// TimedPut requires a write through the first monitor to succeed, and returns its latency.
func (c Clients) TimedPut(path, value string) time.Duration {
	c.T.Helper()
	start := time.Now()
	resp := c.HTTP.Send(http.MethodPut, MonitorAddress+path, value)
	require.Equal(c.T, http.StatusNoContent, resp.Status, "%v %s", resp.Err, resp.Body)
	return time.Since(start)
}

// Put writes a key through addr and records the outcome.
func (c Clients) Put(addr, key, value string) problem.Code {
	return c.Ledger.Record(key, value, c.HTTP.Put(addr, key, value))
}

// MustPut writes a key through c.LoadTarget and asserts success.
func (c Clients) MustPut(key, value string) {
	c.T.Helper()
	require.Empty(c.T, c.Put(c.LoadTarget, key, value), key)
}

// DeclareCache makes a Redis database of the named map a cache, or changes its limit.
func (c Clients) DeclareCache(name string, database, bytes int) {
	c.T.Helper()
	c.Backup().Do(name, kv.Op{Kind: kv.OpPut, Key: redisformat.CacheKey(database), Value: strconv.Itoa(bytes)})
}

// ReadStream returns the data received from url within the given duration.
func (c Clients) ReadStream(url string, timeout time.Duration) []byte {
	req, err := http.NewRequestWithContext(c.T.Context(), http.MethodGet, "http://"+url, http.NoBody)
	require.NoError(c.T, err)
	res, err := c.HTTP.HTTP.Do(req)
	require.NoError(c.T, err)
	defer res.Body.Close()
	require.Equal(c.T, http.StatusOK, res.StatusCode, url)
	defer time.AfterFunc(timeout, func() { res.Body.Close() }).Stop()
	text, _ := io.ReadAll(res.Body) // closing the stream causes an error
	return text
}

// LibraryHost is the host of the application that uses the client library.
const LibraryHost = "application"

// LibraryAt opens a library client configured with the given addresses.
func (c Clients) LibraryAt(addresses ...string) *understudy.Client {
	lib, err := understudy.Open(understudy.Options{
		Monitors: addresses, RequestTimeout: 3 * time.Second, Dial: c.Net.Host(LibraryHost).Dial, SecretFile: c.Encryption(LibraryHost).SecretFile,
	})
	require.NoError(c.T, err)
	return lib
}

// PutBytes writes an n-byte value to the named map through at.
func (c Clients) PutBytes(addr, name, key string, n int) Response {
	return c.HTTP.Send(http.MethodPut, addr+"/v1/maps/"+name+"/kv/"+key, strings.Repeat("x", n))
}

// HalfSegmentValue returns a value that fills half a journal segment.
func HalfSegmentValue() string { return strings.Repeat("x", SegmentBytes/2) }
