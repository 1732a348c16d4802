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
	"understudy.example/pkg/problem"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/wake"
)

const (
	clients = 3
	// pace is the pause of a client between two rounds. It is shorter than a failover, so each client
	// meets every one.
	pace = 15 * time.Millisecond
	// afterError is the pause after an error, which the terminal shows.
	afterError = 5 * time.Second
)

// startClients has some clients write and read until stop is called. They use the Go library as any
// program does, and the cluster counts their requests like all others.
func startClients(ctx context.Context, c *cluster.Cluster, log zerolog.Logger) (stop func(), err error) {
	db, err := understudy.Open(understudy.Options{Monitors: monitorAddresses(c), SecretFile: c.SecretFile()})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	for i := range clients {
		running.Go(func() { work(ctx, db, "load/"+strconv.Itoa(i+1), log) })
	}
	return func() { cancel(); running.Wait(); db.Close() }, nil
}

// work counts in a key, and reads it, until ctx ends.
func work(ctx context.Context, db *understudy.Client, key string, log zerolog.Logger) {
	writes := true
	for n := 1; wake.Sleep(ctx, pace) == nil; n++ {
		var err error
		if writes {
			_, err = db.Put(ctx, key, []byte(strconv.Itoa(n)))
		}
		if err == nil {
			_, err = db.Get(ctx, key)
		}
		switch {
		case err == nil || ctx.Err() != nil || errors.Is(err, understudy.ErrNotFound): // the user may delete the key
		case problem.CodeOf(err) == problem.NotUpdatable:
			writes = false
			log.Warn().Str("subject", "client of "+key).Msg("only reads, because the profile refuses its key")
		default:
			log.Error().Str("subject", "client of "+key).Str("detail", err.Error()).Msg("request failed")
			_ = wake.Sleep(ctx, afterError)
		}
	}
}

// monitorAddresses returns the host:port of each monitor.
func monitorAddresses(c *cluster.Cluster) (all []string) {
	for _, url := range c.Monitors() {
		all = append(all, strings.TrimPrefix(url, "http://"))
	}
	return all
}
