package framework

import (
	"context"
	"net"
	"net/http"
	"strconv"
	"strings"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"understudy.example/pkg/transport/access"
)

// The defaults of a test's local proxy.
const (
	ProxyHost          = "shop-host"
	ProxyAddress       = ProxyHost + ":7379"
	ProxyHealthAddress = ProxyHost + ":7380"
	ProxyPassword      = "local-password-of-the-proxy"
)

// LocalProxy is a proxy and the applications on its host.
type LocalProxy struct {
	*Cluster
	Host    string
	Process *Process
	App     *HTTPClient // sends no password unless a test adds one

	PasswordFile string
}

// Request sends a request with the local password, and never retries it.
func (p LocalProxy) Request(method, path, body string, header ...string) Response {
	header = append(header, "Authorization", access.Authorization("anyone", ProxyPassword))
	return p.App.Send(method, ProxyAddress+path, body, header...)
}

// Etcd returns an etcd client with default settings. It logs in unless password is empty.
func (p LocalProxy) Etcd(password string) (*clientv3.Client, error) {
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return p.Net.Host(p.Host).Dial(ctx, "tcp", address)
	}
	config := clientv3.Config{
		Endpoints:   []string{p.Host + ":7379"},
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
	}
	if password != "" {
		config.Username = "anyone"
		config.Password = password
	}

	etcd, err := clientv3.New(config)
	if err == nil {
		p.T.Cleanup(func() { _ = etcd.Close() })
	}
	return etcd, err
}

// MustEtcd returns an etcd client that has logged in to the proxy.
func (p LocalProxy) MustEtcd() *clientv3.Client {
	etcd, err := p.Etcd(ProxyPassword)
	require.NoError(p.T, err)
	return etcd
}

// CacheHits returns the number of keys that the proxy has served from its read cache.
func (p LocalProxy) CacheHits() float64 {
	p.T.Helper()
	resp := p.App.Send(http.MethodGet, p.Host+":7380/metrics", "")
	_, rest, found := strings.Cut(string(resp.Body), `understudy_proxy_redis_cache_reads_total{result="hit"} `)
	require.True(p.T, found, "metrics of %s: %v", p.Host, resp.Failure())

	value, _, _ := strings.Cut(rest, "\n")
	hits, err := strconv.ParseFloat(value, 64)
	require.NoError(p.T, err)
	return hits
}
