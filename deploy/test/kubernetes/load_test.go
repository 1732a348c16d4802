package kubernetes

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/understudy"
)

// allMaps lists the maps under load.
var allMaps = []string{"default", "orders", "prices", "stock"}

// write identifies a key that was set to its own name.
type write struct{ mapName, key string }

// writer writes new keys to each map in turn, and records the results.
type writer struct {
	name string
	put  func(write) error

	acknowledged []write
	failures     []error
	longestPause time.Duration // between two acknowledgments
}

func (w *writer) run(ctx context.Context) {
	last := time.Now()
	for i := 0; ctx.Err() == nil; i++ {
		next := write{allMaps[i%len(allMaps)], fmt.Sprint(w.name, "-", time.Now().UnixNano())}
		err := w.put(next)
		w.longestPause = max(w.longestPause, time.Since(last))

		if err != nil {
			w.failures = append(w.failures, fmt.Errorf("%s: %w", time.Now().Format(time.StampMilli), err))
		} else {
			w.acknowledged = append(w.acknowledged, next)
			last = time.Now()
		}
		time.Sleep(25 * time.Millisecond)
	}
}

func (w *writer) logResults(t *testing.T) {
	t.Helper()
	t.Logf("%s: %d acknowledged, %d failed, longest pause %s",
		w.name, len(w.acknowledged), len(w.failures), w.longestPause.Round(time.Millisecond))
	if len(w.failures) > 0 {
		t.Log("first failure:", w.failures[0])
	}
}

// underLoad calls disrupt while both kinds of clients write, and waits until the cluster is healthy again. It requires
// that no acknowledged write was lost.
func underLoad(t *testing.T, disrupt func()) (library, plainHTTP *writer) {
	t.Helper()
	clients := openMaps(t)
	plainHTTP = &writer{name: "http", put: httpPut(t)}
	library = &writer{name: "library", put: func(w write) error {
		_, err := clients[w.mapName].Put(t.Context(), w.key, []byte(w.key))
		return err
	}}

	var writers sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer writers.Wait()
	defer stop()
	writers.Go(func() { library.run(ctx) })
	writers.Go(func() { plainHTTP.run(ctx) })

	awaitHealthy(t)
	disrupt()
	awaitHealthy(t)
	stop()
	writers.Wait()

	stored := readAll(t)
	for _, w := range []*writer{library, plainHTTP} {
		w.logResults(t)
		require.NotEmpty(t, w.acknowledged)
		for _, acknowledged := range w.acknowledged {
			require.Equal(t, acknowledged.key, stored[acknowledged], "lost a write to %s", acknowledged.mapName)
		}
	}
	return library, plainHTTP
}

func loginFile() string { return filepath.Join(os.Getenv(dirVariable), "app.login") }

func openMaps(t *testing.T) map[string]*understudy.Client {
	t.Helper()
	client, err := understudy.Open(understudy.Options{LoginFile: loginFile()})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })

	clients := map[string]*understudy.Client{}
	for _, name := range allMaps {
		clients[name], err = client.Map(t.Context(), name)
		require.NoError(t, err)
	}
	return clients
}

func readAll(t *testing.T) map[write]string {
	t.Helper()
	values := map[write]string{}
	for name, client := range openMaps(t) {
		for entry, err := range client.Scan(t.Context(), "") {
			require.NoError(t, err)
			values[write{name, entry.Key}] = string(entry.Value)
		}
	}
	return values
}

// httpPut returns the least forgiving client: it connects to the Service for each request, and never retries.
func httpPut(t *testing.T) func(write) error {
	t.Helper()
	login, err := secure.ReadLoginFile(loginFile())
	require.NoError(t, err)

	roots := x509.NewCertPool()
	require.True(t, roots.AppendCertsFromPEM(login.Authority))
	client := http.Client{
		Timeout:   15 * time.Second,
		Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: roots}},
	}

	return func(w write) error {
		url := "https://understudy.default.svc.cluster.local:8080/v1/maps/" + w.mapName + "/kv/" + w.key
		req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, url, strings.NewReader(w.key))
		if err != nil {
			return err
		}
		req.SetBasicAuth(login.User, login.Password)

		res, err := client.Do(req)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		if res.StatusCode >= 300 {
			return errors.New(res.Status)
		}
		return nil
	}
}
