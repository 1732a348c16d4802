package bucket

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/memnet"
)

const (
	plainURL = "http://store/votes/prefix/object"
	tlsURL   = "https://store/votes/prefix/object"
	// testTimeout is the timeout that a monitor applies to a conformance test.
	testTimeout = 10 * time.Second
)

// fixture is a client and a fake object store under synctest. The store listens on ports 80 and 443.
type fixture struct {
	t      *testing.T
	net    *memnet.Net
	store  *fakebucket.Store
	opts   Options
	client *Client

	handler   http.HandlerFunc // if non-nil, responds instead of the store
	dialDelay time.Duration
	dials     atomic.Int32
}

// run runs fn as a subtest with a new fixture.
func run(t *testing.T, name string, fn func(t *testing.T, f *fixture)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := &fixture{t: t, net: memnet.New(1), store: fakebucket.New()}
			defer time.Sleep(time.Second) // net/http lingers after a request whose body was truncated
			defer f.net.Close()
			defer f.store.Close()
			certificate := newCertificate(t)
			f.opts = Options{KeyFile: writeKey(t, fakebucket.Key), AllowHTTP: true, Dial: f.dial, RootCAs: x509.NewCertPool()}
			f.opts.RootCAs.AddCert(certificate.Leaf)
			f.client = New(f.opts)
			defer func() { f.client.Close() }()
			f.serve(f.listen("store", "80"), f)
			f.serve(tls.NewListener(f.listen("store", "443"), &tls.Config{Certificates: []tls.Certificate{certificate}}), f)
			fn(t, f)
		})
	})
}

func writeKey(t *testing.T, content string) string {
	file := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(file, []byte(content), 0o600))
	return file
}

// newCertificate returns a certificate for the host "store" that is valid for one day.
func newCertificate(t *testing.T) tls.Certificate {
	private := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{DNSNames: []string{"store"}, NotBefore: time.Now(), NotAfter: time.Now().Add(24 * time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	require.NoError(t, err)
	leaf, err := x509.ParseCertificate(der)
	require.NoError(t, err)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private, Leaf: leaf}
}

func (f *fixture) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if f.handler != nil {
		f.handler(w, r)
		return
	}
	f.store.ServeHTTP(w, r)
}

func (f *fixture) dial(ctx context.Context, network, address string) (net.Conn, error) {
	f.dials.Add(1)
	time.Sleep(f.dialDelay)
	return f.net.Host("monitor").Dial(ctx, network, address)
}

func (f *fixture) listen(host, port string) net.Listener {
	ln, err := f.net.Host(host).Listen(f.t.Context(), host+":"+port)
	require.NoError(f.t, err)
	return ln
}

// serve serves h on ln until the network is closed.
func (f *fixture) serve(ln net.Listener, h http.Handler) {
	server := &http.Server{Handler: h, ErrorLog: log.New(io.Discard, "", 0)}
	go func() { _ = server.Serve(ln) }()
}

// useProxy routes the client through a proxy and returns a counter of its tunnels.
func (f *fixture) useProxy() *atomic.Int32 {
	var tunnels atomic.Int32
	f.serve(f.listen("proxy", "80"), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		upstream, err := f.net.Host("proxy").Dial(r.Context(), "tcp", r.Host)
		if err != nil {
			return
		}
		defer upstream.Close()
		downstream, _, _ := http.NewResponseController(w).Hijack()
		defer downstream.Close()
		tunnels.Add(1)
		_, _ = io.WriteString(downstream, "HTTP/1.1 200 OK\r\n\r\n")
		go func() { _, _ = io.Copy(downstream, upstream) }()
		_, _ = io.Copy(upstream, downstream)
	}))
	f.opts.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: "proxy:80"})
	f.client = New(f.opts)
	return &tunnels
}

// timeoutContext returns a context that expires after testTimeout.
func (f *fixture) timeoutContext() context.Context {
	ctx, cancel := context.WithTimeout(f.t.Context(), testTimeout)
	f.t.Cleanup(cancel)
	return ctx
}

// reject responds with an S3 error. extraXML holds additional XML elements.
func reject(w http.ResponseWriter, status int, code, extraXML string) {
	w.WriteHeader(status)
	_, _ = io.WriteString(w, `<?xml version="1.0" encoding="UTF-8"?><Error><Code>`+code+"</Code>"+extraXML+"</Error>")
}
