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
	// clientInterval is a client's pause between two rounds. It is shorter than a failover, so every failover
	// affects every client.
	clientInterval = 15 * time.Millisecond
	// errorDelay is the pause after a failed request, so that errors do not flood the terminal.
	errorDelay = 5 * time.Second
	// leaseTTL is the time after which a lease expires that an error or an earlier run has left behind.
	leaseTTL = time.Minute
)

// startClients starts clients that write and read until stop is called. They use the Go library like any
// application, so the page counts their requests, and shows what a failover costs them.
func startClients(ctx context.Context, c *cluster.Cluster, log zerolog.Logger) (stop func(), err error) {
	db, err := understudy.Open(understudy.Options{Monitors: monitorAddresses(c), SecretFile: c.SecretFile()})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for i := range clientCount {
		running.Go(func() { runClient(ctx, db, "client "+strconv.Itoa(i+1), log) })
	}
	return func() {
		cancel()
		running.Wait()
		db.Close()
	}, nil
}

// runClient writes and reads in the default map until ctx ends.
//
// It grants and revokes leases, and writes no keys. A lease is replicated like any other write, but the keys stay
// as the user left them. Keys in a separate map would not do: that map has its own primary, which client
// -kill-primary and switchover could miss.
func runClient(ctx context.Context, db *understudy.Client, name string, log zerolog.Logger) {
	var held kv.LeaseID
	for wake.Sleep(ctx, clientInterval) == nil {
		var err error
		held, err = toggleLease(ctx, db, held)
		if err == nil {
			_, err = db.Get(ctx, "name")
		}
		switch {
		case err == nil || ctx.Err() != nil:
		case errors.Is(err, understudy.ErrNotFound): // the user may delete the key
		case problem.CodeOf(err) == problem.LeaseNotFound: // a restore ends all leases
		default:
			log.Error().Str("subject", name).Str("detail", err.Error()).Msg("request failed")
			_ = wake.Sleep(ctx, errorDelay)
		}
	}
}

// toggleLease makes one write: it ends the lease that is held, or takes one if held is 0. It returns the
// lease that is held afterwards, or 0 after an error.
func toggleLease(ctx context.Context, db *understudy.Client, held kv.LeaseID) (kv.LeaseID, error) {
	if held != 0 {
		_, err := db.Txn(ctx, kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: held}}})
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
