package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"
)

const (
	pageReads = 79               // as on WordPress' front page
	pageWork  = time.Millisecond // the application's CPU time after each read

	limiterScript = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('EXPIRE', KEYS[1], 600) end return n"
)

// pairResult holds the results of bench pair.
type pairResult struct {
	RoundTripMS float64   `json:"round_trip_ms"` // as measured
	Rows        []pairRow `json:"rows"`
}

// pairRow holds the median latencies of one workload on one store.
type pairRow struct {
	Workload string  `json:"workload"`
	Store    string  `json:"store"`
	OnAMS    float64 `json:"a_ms"`
	OnBMS    float64 `json:"b_ms"`
	Ratio    float64 `json:"ratio"` // the sum of both, divided by that of Redis
}

// runPair times Redis clients on two machines. notIsolated is why this process has no namespaces, or nil.
func runPair(ctx context.Context, args []string, stdout io.Writer, notIsolated error) error {
	var settings common
	fs := newFlags("pair", stdout, &settings)
	fs.Lookup("nodes").Hidden = true
	roundTrip := fs.Duration("round-trip", time.Millisecond, "round trip between the machines, such as 250us")
	duration := fs.Duration("duration", 20*time.Second, "total length of the measurements")
	other := fs.String("other", "", "`directory` with the binaries of another build to compare")
	throughput := fs.Bool("throughput", false, "measure the write throughput of 32 callers instead of the latency of one")
	jobs := fs.Bool("jobs", false, "measure the job rates of BullMQ, Sidekiq and Celery instead, which must be installed")
	incident := fs.Bool("incident", false, "kill the primary first, so that the node on B serves alone")
	if err := settings.parse(fs, args); err != nil {
		return err
	}
	if *roundTrip <= 0 || *duration <= 0 || settings.nodes != 2 {
		return fmt.Errorf("%w: -round-trip and -duration must be positive, and -nodes 2", errUsage)
	}
	if *jobs && (*throughput || fs.Changed("duration")) {
		return fmt.Errorf("%w: -jobs cannot be combined with -throughput or -duration", errUsage)
	}
	if notIsolated != nil {
		return notIsolated
	}

	var machines machinePair
	defer machines.close()
	if err := machines.start(ctx); err != nil {
		return err
	}
	if *throughput {
		if err := machines.startReplicatedRedis(ctx); err != nil {
			return err
		}
	}
	if err := machines.startCluster(ctx, "this build", ""); err != nil {
		return err
	}
	if *other != "" {
		if err := machines.startCluster(ctx, "other build", *other); err != nil {
			return err
		}
	}

	measured, err := machines.setRoundTrip(ctx, *roundTrip)
	if err != nil {
		return err
	}
	if *incident {
		if err := machines.killPrimaries(ctx); err != nil {
			return err
		}
	}

	if *jobs {
		rows, err := measureJobs(ctx, machines.stores)
		if err != nil {
			return err
		}
		return jobsResult{RoundTripMS: measured.Seconds() * 1000, Rows: rows}.print(stdout, settings.format)
	}
	if *throughput {
		rows, err := measureThroughput(ctx, machines.stores, *duration)
		if err != nil {
			return err
		}
		return throughputResult{RoundTripMS: measured.Seconds() * 1000, Rows: rows}.print(stdout, settings.format)
	}

	rows, err := measurePair(ctx, machines.stores, *duration)
	if err != nil {
		return err
	}
	return pairResult{RoundTripMS: measured.Seconds() * 1000, Rows: rows}.print(stdout, settings.format)
}

// measurePair runs all workloads, and compares each store with the first.
func measurePair(ctx context.Context, stores []pairStore, duration time.Duration) (rows []pairRow, err error) {
	limiter, err := prepareStores(stores)
	if err != nil {
		return nil, err
	}

	for _, w := range []pairWorkload{
		commandWorkload("repeated GET", "GET", pageKey(0)),
		{name: "first GET", share: 0.1, burst: 20, run: redisClient.getNewKey},
		commandWorkload("repeated HGETALL", "HGETALL", "hash"),
		commandWorkload("LPUSH", "LPUSH", "list", "v"),
		commandWorkload("limiter script", "EVALSHA", limiter, "1", "limit"),
		{name: fmt.Sprintf("page of %d reads", pageReads), share: 0.25, burst: 1, run: redisClient.renderPage},
		{name: "page, all changed", share: 0.25, burst: 1, before: redisClient.writePage, run: redisClient.renderPage},
	} {
		medians, err := w.measure(ctx, stores, time.Duration(w.share*float64(duration)))
		if err != nil {
			return nil, err
		}
		for i, m := range medians {
			rows = append(rows, pairRow{
				Workload: w.name,
				Store:    stores[i].name,
				OnAMS:    m[0].Seconds() * 1000,
				OnBMS:    m[1].Seconds() * 1000,
				Ratio:    float64(m[0]+m[1]) / float64(medians[0][0]+medians[0][1]),
			})
		}
	}
	return rows, nil
}

// prepareStores calls [redisClient.prepare] on all clients.
func prepareStores(stores []pairStore) (limiter string, err error) {
	for _, store := range stores {
		for _, client := range store.clients {
			if limiter, err = client.prepare(); err != nil {
				return "", fmt.Errorf("prepare %s: %w", store.name, err)
			}
		}
	}
	return limiter, nil
}

// prepare writes the keys that the workloads read, and returns the digest of limiterScript.
func (c redisClient) prepare() (string, error) {
	if err := c.writePage(); err != nil {
		return "", err
	}
	if _, err := c(strings.Fields("HSET hash a 0 b 1 c 2 d 3 e 4 f 5 g 6 h 7 i 8 j 9")...); err != nil {
		return "", err
	}
	return c("SCRIPT", "LOAD", limiterScript)
}

func pageKey(i int) string { return "page:" + strconv.Itoa(i) }

// writePage writes all keys of a page, so that no proxy has them in its cache.
func (c redisClient) writePage() error {
	command := []string{"MSET"}
	for i := range pageReads {
		command = append(command, pageKey(i), strings.Repeat("v", 200))
	}
	_, err := c(command...)
	return err
}

// getNewKey reads a key that was never read before, and does not exist.
func (c redisClient) getNewKey() error {
	_, err := c("GET", fmt.Sprint("new:", rand.Uint64()))
	return err
}

// renderPage alternates between reads and computation.
func (c redisClient) renderPage() error {
	for i := range pageReads {
		if _, err := c("GET", pageKey(i)); err != nil {
			return err
		}

		// The link runs in this process. Yielding wakes another thread to poll it while this one is busy.
		now := time.Now()
		runtime.Gosched()
		for end := now.Add(pageWork); now.Before(end); {
			now = time.Now()
		}
	}
	return nil
}

// pairWorkload is an operation to time.
type pairWorkload struct {
	name   string
	share  float64                 // of the total duration
	burst  int                     // consecutive runs by one client
	before func(redisClient) error // precedes each burst, and is not timed; may be nil
	run    func(redisClient) error
}

func commandWorkload(name string, command ...string) pairWorkload {
	return pairWorkload{name: name, share: 0.1, burst: 20, run: func(c redisClient) error {
		_, err := c(command...)
		return err
	}}
}

// measure returns the median latency by store and machine. The clients alternate in random order, so that a change in the
// host's load affects them alike. Each runs at least once.
func (w pairWorkload) measure(ctx context.Context, stores []pairStore, duration time.Duration) ([][2]time.Duration, error) {
	samples := make([][]time.Duration, 2*len(stores))
	for end := time.Now().Add(duration); samples[0] == nil || time.Now().Before(end); {
		for _, i := range rand.Perm(len(samples)) {
			store := stores[i/2]
			if w.before != nil {
				if err := w.before(store.clients[i%2]); err != nil {
					return nil, fmt.Errorf("prepare %s on %s: %w", w.name, store.name, err)
				}
			}

			for range w.burst {
				start := time.Now()
				if err := cmp.Or(w.run(store.clients[i%2]), ctx.Err()); err != nil {
					return nil, fmt.Errorf("%s on %s: %w", w.name, store.name, err)
				}
				samples[i] = append(samples[i], time.Since(start))
			}
		}
	}

	medians := make([][2]time.Duration, len(stores))
	for i, latencies := range samples {
		slices.Sort(latencies)
		medians[i/2][i%2] = latencies[len(latencies)/2]
	}
	return medians, nil
}

func (r pairResult) print(w io.Writer, format string) error {
	if format == "json" {
		return json.NewEncoder(w).Encode(r)
	}

	text := fmt.Appendf(nil, "Medians at a measured round trip of %.2f ms. A has Redis and the first primary.\n\n", r.RoundTripMS)
	text = fmt.Appendf(text, "%-17s %-12s %8s %8s %14s\n", "workload", "store", "A, ms", "B, ms", "A+B vs. Redis")
	for _, row := range r.Rows {
		text = fmt.Appendf(text, "%-17s %-12s %8.2f %8.2f %14.2f\n", row.Workload, row.Store,
			row.OnAMS, row.OnBMS, row.Ratio)
	}
	_, err := w.Write(text)
	return err
}
