package e2e

import (
	"encoding/pem"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/fakebucket"
)

// bucketSteps set up a cluster of app1, app2 and a witness bucket. They leave it healthy, with the file "key" on app1.
var bucketSteps = []guideStep{
	{do: "wipe", on: "m1 fourth app1 app2"},
	{do: `printf 'WRONG\nkey\n' >key`, on: "app1"},
	{do: "understudy init --bucket https://HOST/BUCKET/PREFIX --bucket-key-file key; [ $? = 4 ]", on: "app1"},
	{do: `[ -z "$(ls /etc/understudy)" ] && cp "$shared/key" key`, on: "app1"},
	{page: "docs/installation.md > Tiebreaker bucket", contains: "understudy init --bucket", on: "app1"},
	{page: "docs/installation.md > Tiebreaker bucket", contains: "understudy join", on: "app2"},
	// Both commands are safe to rerun.
	{do: "understudy init --bucket https://HOST/BUCKET/PREFIX --bucket-key-file key", on: "app1"},
	{do: "understudy join", on: "app2"},
	{do: "understudy health", on: bothNodes, retry: true},
}

// serveGuideBucket runs an object store over TLS in this process and returns the bucket's URL. It writes the files key,
// store.pem and hosts to dir.
func serveGuideBucket(t *testing.T, ip netip.Addr, dir string) (url string) {
	t.Helper()
	const host = "example.com" // the name in httptest's certificate
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", netip.AddrPortFrom(ip, 0).String())
	require.NoError(t, err)
	store := fakebucket.New()
	server := &httptest.Server{Listener: ln, Config: &http.Server{Handler: store, ReadHeaderTimeout: time.Minute}}
	server.StartTLS()
	t.Cleanup(func() {
		store.Close()
		require.NoError(t, server.Config.Close()) // server.Close would wait for hosts that are gone
	})
	for name, text := range map[string]string{
		"key":       fakebucket.Key,
		"store.pem": string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})),
		"hosts":     ip.String() + " " + host + "\n",
	} {
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	_, port, err := net.SplitHostPort(ln.Addr().String())
	require.NoError(t, err)
	return "https://" + net.JoinHostPort(host, port) + "/" + fakebucket.Bucket + "/guides"
}
