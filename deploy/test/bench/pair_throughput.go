package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"understudy.example/deploy/test/bench/internal/rival"
)

// This file implements bench pair -throughput, in which callers on both machines write to the same keys.

const (
	pairCallers    = 32 // half of them on each machine
	rankingMembers = 100_000
	rankingBatch   = 500 // members per command while the sorted set is filled
)

// throughputResult holds the results of bench pair -throughput.
type throughputResult struct {
	RoundTripMS float64         `json:"round_trip_ms"` // as measured
	Rows        []throughputRow `json:"rows"`
}

// throughputRow holds the throughput of one workload on one store.
type throughputRow struct {
	Workload    string  `json:"workload"`
	Connections int     `json:"connections"`
	Store       string  `json:"store"`
	PerSecond   float64 `json:"per_second"`
	P99MS       float64 `json:"p99_ms"`
	Ratio       float64 `json:"ratio"` // PerSecond, divided by that of Redis
}

type throughputWorkload struct {
	name string
	next rival.Operation
}

// throughputWorkloads returns the workloads. limiter is the digest of limiterScript.
func throughputWorkloads(limiter string) []throughputWorkload {
	payload := strings.Repeat("v", 200)
	anyOf := func(prefix string, count int) string { return prefix + strconv.Itoa(rand.IntN(count)) }

	return []throughputWorkload{
		{"limiter script", func(int) [][]string { return [][]string{{"EVALSHA", limiter, "1", anyOf("limit:", 10)}} }},
		{"session", func(int) [][]string {
			session := anyOf("session:", 10_000)
			return [][]string{{"MULTI"}, {"HSET", session, anyOf("field", 4), payload}, {"EXPIRE", session, "600"}, {"EXEC"}}
		}},
		{"list", func(n int) [][]string {
			pushAndPop := [][]string{{"LPUSH", "jobs", payload}, {"RPOP", "jobs"}}
			return pushAndPop[n%2:][:1]
		}},
		{"sorted set", func(int) [][]string {
			return [][]string{{"ZINCRBY", "ranking", strconv.Itoa(1 + rand.IntN(1000)), anyOf("player", rankingMembers)}}
		}},
	}
}

// measureThroughput runs all workloads, and compares each store with the first. That is Redis, which is made durable.
func measureThroughput(ctx context.Context, stores []pairStore, duration time.Duration) (rows []throughputRow, _ error) {
	if err := stores[0].clients[0].makeDurable(); err != nil {
		return nil, err
	}
	limiter, err := prepareStores(stores)
	if err != nil {
		return nil, err
	}
	for _, store := range stores {
		if err := store.clients[0].fillRanking(); err != nil {
			return nil, fmt.Errorf("fill the sorted set of %s: %w", store.name, err)
		}
	}

	workloads, shapes := throughputWorkloads(limiter), []int{pairCallers, 2}
	duration /= time.Duration(len(workloads) * len(shapes) * len(stores))
	for _, w := range workloads {
		for _, connections := range shapes {
			redis := len(rows)
			for _, store := range stores {
				row, err := w.measure(ctx, store, connections, duration)
				if err != nil {
					return nil, fmt.Errorf("%s on %s: %w", w.name, store.name, err)
				}
				rows = append(rows, row)
				rows[len(rows)-1].Ratio = row.PerSecond / rows[redis].PerSecond
			}
		}
	}
	return rows, nil
}

func (c redisClient) fillRanking() error {
	for first := 0; first < rankingMembers; first += rankingBatch {
		command := []string{"ZADD", "ranking"}
		for i := first; i < first+rankingBatch; i++ {
			command = append(command, strconv.Itoa(i), "player"+strconv.Itoa(i))
		}
		if _, err := c(command...); err != nil {
			return err
		}
	}
	return nil
}

// measure divides the callers among new connections, and those between the machines.
func (w throughputWorkload) measure(ctx context.Context, store pairStore, connections int, duration time.Duration) (
	throughputRow, error,
) {
	var conns []net.Conn
	defer func() {
		for _, conn := range conns {
			_ = conn.Close() // All replies have been read.
		}
	}()
	for i := range connections {
		conn, err := store.dial(ctx, i%2)
		if err != nil {
			return throughputRow{}, err
		}
		conns = append(conns, conn)
	}

	next := w.next
	if store.needsWait {
		next = func(n int) [][]string { return append(slices.Clip(w.next(n)), []string{"WAIT", "1", "0"}) }
	}

	start := time.Now()
	running, cancel := context.WithTimeout(ctx, duration)
	defer cancel()
	var group sync.WaitGroup
	errs := make([]error, connections)
	byConn := make([][]time.Duration, connections)
	for i, conn := range conns {
		group.Go(func() { byConn[i], errs[i] = rival.Share(running, conn, pairCallers/connections, next) })
	}
	group.Wait()
	if err := cmp.Or(ctx.Err(), cmp.Or(errs...)); err != nil {
		return throughputRow{}, err
	}

	elapsed, latencies := time.Since(start), slices.Concat(byConn...)
	if len(latencies) == 0 {
		return throughputRow{}, fmt.Errorf("no operation started within %s: raise -duration", duration)
	}
	slices.Sort(latencies)
	return throughputRow{
		Workload:    w.name,
		Connections: connections,
		Store:       store.name,
		PerSecond:   float64(len(latencies)) / elapsed.Seconds(),
		P99MS:       latencies[len(latencies)*99/100].Seconds() * 1000,
	}, nil
}

func (r throughputResult) print(w io.Writer, format string) error {
	if format == "json" {
		return json.NewEncoder(w).Encode(r)
	}

	text := fmt.Appendf(nil, "%d callers at a measured round trip of %.2f ms. Redis fsyncs every write.\n\n",
		pairCallers, r.RoundTripMS)
	text = fmt.Appendf(text, "%-15s %11s  %-12s %10s %8s %10s\n",
		"workload", "connections", "store", "per second", "p99, ms", "vs. Redis")
	for _, row := range r.Rows {
		text = fmt.Appendf(text, "%-15s %11d  %-12s %10.0f %8.2f %10.2f\n",
			row.Workload, row.Connections, row.Store, row.PerSecond, row.P99MS, row.Ratio)
	}
	_, err := w.Write(text)
	return err
}
