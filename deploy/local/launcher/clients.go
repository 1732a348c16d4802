package main

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/understudy"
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
)

// startClients starts background clients that read and write until stop is called. They use the Go library like any
// application, so the web UI shows their request counts and the impact of a failover.
func startClients(ctx context.Context, c *cluster.Cluster, log zerolog.Logger) (stop func(), err error) {
	db, err := understudy.Open(understudy.Options{Monitors: monitorAddresses(c), SecretFile: c.SecretFile()})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	for i := range clientCount {
		wg.Go(func() { runClient(ctx, db, "client "+strconv.Itoa(i+1), log) })
	}
	return func() {
		cancel()
		wg.Wait()
		db.Close()
	}, nil
}

// runClient reads and writes the default map until ctx is done.
//
// It grants and revokes leases instead of writing keys, because leases are replicated like any other write but leave
// the user's keys untouched. A separate map would not work: it has its own primary, which -kill-primary and switchover
// might not affect.
func runClient(ctx context.Context, db *understudy.Client, name string, log zerolog.Logger) {
	var lease kv.LeaseID
	for wake.Sleep(ctx, clientInterval) == nil {
		var err error
		lease, err = toggleLease(ctx, db, lease)
		if err == nil {
			_, err = db.Get(ctx, "name")
		}
		switch {
		case err == nil || ctx.Err() != nil:
		case errors.Is(err, understudy.ErrNotFound): // the user may delete the key
		case problem.CodeOf(err) == problem.LeaseNotFound: // a restore revokes all leases
		default:
			log.Error().Str("subject", name).Str("detail", err.Error()).Msg("request failed")
			_ = wake.Sleep(ctx, errorDelay)
		}
	}
}

// toggleLease performs one write: it revokes lease, or grants a new one if lease is 0. It returns the lease held
// afterwards, or 0 on error.
func toggleLease(ctx context.Context, db *understudy.Client, lease kv.LeaseID) (kv.LeaseID, error) {
	if lease != 0 {
		_, err := db.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: lease}}})
		return 0, err
	}
	res, err := db.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, TTL: leaseTTL}}})
	if err != nil {
		return 0, err
	}
	return res.Op(0).Lease.ID, nil
}

// monitorAddresses returns the host:port of each monitor.
func monitorAddresses(c *cluster.Cluster) (all []string) {
	for _, url := range c.MonitorURLs() {
		all = append(all, strings.TrimPrefix(url, "http://"))
	}
	return all
}
