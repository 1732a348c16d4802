// Package dev implements understudy dev: the local proxy in front of an in-memory cluster, in one process and on one port.
//
// The package may import pkg and package proxy.
package dev

import (
	"context"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"

	"understudy.example/client/proxy"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/understudy/understudytest"
)

// Run serves cluster on the sockets until ctx is done. It sets the fields of o that describe the cluster.
func Run(ctx context.Context, cluster *understudytest.Cluster, sockets *proxy.Sockets, o proxy.Options) error {
	connection := cluster.Options()
	transport := &http.Transport{DialContext: connection.Dial}
	defer transport.CloseIdleConnections()

	o.Addresses = connection.Monitors
	o.Login = anonymousLogin(connection.Dial)
	o.Map = protocol.DefaultMapName
	o.DevCluster = forwarder(ctx, transport, connection.Monitors[0])
	return proxy.Run(ctx, sockets, o)
}

// forwarder returns a handler that forwards requests to address, including event streams and upgraded connections. It
// cancels them when ctx is done, because they would delay the shutdown.
func forwarder(ctx context.Context, transport http.RoundTripper, address string) http.Handler {
	reverseProxy := &httputil.ReverseProxy{
		Transport: transport,
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "http", Host: address})
			r.Out.Host = access.MemberHost

			// The cluster announces its primaries at this address. Behind a port mapping, the Go library falls back to its own.
			r.Out.Header.Set("X-Forwarded-Host", httpx.ConnFromContext(r.In.Context()).LocalAddr().String())
		},
	}

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requestCtx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()

		reverseProxy.ServeHTTP(w, r.WithContext(requestCtx))
	})
}

// anonymousLogin connects to a cluster that has no users.
type anonymousLogin func(ctx context.Context, network, address string) (net.Conn, error)

// Dial connects without encryption.
func (dial anonymousLogin) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return dial(ctx, network, address)
}

// Authorization returns no credentials.
func (anonymousLogin) Authorization() string { return "" }

// Addresses returns nil, because there is no login file.
func (anonymousLogin) Addresses() []string { return nil }
