package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/sys/wake"
)

const (
	clientCount = 3
	// clientInterval is the delay between a client's iterations. It is shorter than a failover, so every failover
	// affects every client.
	clientInterval = 15 * time.Millisecond
	// errorDelay is the backoff after a failed request, which keeps errors from flooding the terminal.
	errorDelay = 5 * time.Second
	// leaseTTL bounds the lifetime of leases leaked by an error or an earlier run.
	leaseTTL = time.Minute
	// clientTimeout exceeds the time for which a server buffers a request, so that the server's error is reported.
	clientTimeout = 15 * time.Second
)

// startClients starts background clients that read and write until stop is called. They send their requests through a
// monitor, so the web UI shows that route in use, along with their request counts and the impact of a failover.
func startClients(ctx context.Context, c *cluster.Cluster, log zerolog.Logger) (stop func()) {
	transport := &http.Transport{DialContext: c.Dial, MaxIdleConnsPerHost: clientCount}
	db := httpClient{http: &http.Client{Transport: transport, Timeout: clientTimeout}}
	for _, process := range c.Processes() { // monitors first
		db.servers = append(db.servers, process.URL)
	}

	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for i := range clientCount {
		wg.Go(func() { runClient(ctx, db, "client "+strconv.Itoa(i+1), log) })
	}

	return func() {
		cancel()
		wg.Wait()
		transport.CloseIdleConnections()
	}
}

// runClient reads and writes the default map until ctx is done.
//
// It grants and revokes leases instead of writing keys, because leases are replicated like any other write but leave
// the user's keys untouched. It is also harmless to repeat such a write on another server.
func runClient(ctx context.Context, db httpClient, name string, log zerolog.Logger) {
	var lease string
	for wake.Sleep(ctx, clientInterval) == nil {
		var err error
		lease, err = toggleLease(ctx, db, lease)
		if err == nil {
			_, err = db.do(ctx, http.MethodGet, "/v1/kv/name", "")
		}

		if err != nil && ctx.Err() == nil {
			log.Error().Str("subject", name).Str("detail", err.Error()).Msg("request failed")
			_ = wake.Sleep(ctx, errorDelay)
		}
	}
}

// toggleLease performs one write: it revokes lease, or grants a new one if lease is empty. It returns the ID of the
// lease held afterwards, if any.
func toggleLease(ctx context.Context, db httpClient, lease string) (string, error) {
	if lease != "" {
		_, err := db.do(ctx, http.MethodPost, "/v3/lease/revoke", fmt.Sprintf(`{"ID":%q}`, lease))
		return "", err
	}

	response, err := db.do(ctx, http.MethodPost, "/v3/lease/grant", fmt.Sprintf(`{"TTL":%.0f}`, leaseTTL.Seconds()))
	if err != nil {
		return "", err
	}

	var granted struct{ ID string }
	err = json.Unmarshal(response, &granted)
	return granted.ID, err
}

// httpClient sends requests to a cluster. It is safe for concurrent use.
type httpClient struct {
	http    *http.Client
	servers []string // URLs, in order of preference
}

// do returns the response of the first server that is reachable. A missing key or lease is not an error, because the
// user may delete the key, and a restore revokes all leases.
func (c httpClient) do(ctx context.Context, method, path, body string) ([]byte, error) {
	var lastErr error
	for _, server := range c.servers {
		status, response, err := c.send(ctx, method, server+path, body)
		switch {
		case err != nil:
			lastErr = err
		case status == http.StatusOK || status == http.StatusNotFound:
			return response, nil
		default:
			return nil, fmt.Errorf("%s %s: status %d: %s", method, path, status, strings.TrimSpace(string(response)))
		}
	}
	return nil, lastErr
}

func (c httpClient) send(ctx context.Context, method, url, body string) (status int, response []byte, err error) {
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return 0, nil, err
	}

	res, err := c.http.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer res.Body.Close()

	response, err = io.ReadAll(res.Body)
	return res.StatusCode, response, err
}

// monitorAddresses returns the host:port of each monitor.
func monitorAddresses(c *cluster.Cluster) (all []string) {
	for _, url := range c.MonitorURLs() {
		all = append(all, strings.TrimPrefix(url, "http://"))
	}
	return all
}
