package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// mapsTimeout bounds a whole run of bench maps.
const mapsTimeout = 10 * time.Minute

// warmUpConcurrency is the number of maps warmed up concurrently.
const warmUpConcurrency = 16

// metricsGCDelay is the delay between reading the CPU times and the kill. It lets the processes garbage-collect the
// large metrics output for 1,000 maps. The reported CPU times include this delay.
const metricsGCDelay = 200 * time.Millisecond

type mapsSettings struct {
	common
	maps       int
	replicas   int
	creators   int
	settleTime time.Duration
	binDir     string
}

// mapsResult holds the results of bench maps.
type mapsResult struct {
	Maps     int     `json:"maps"`
	Creation float64 `json:"creation_s"` // until all replicas are in sync
	Killed   string  `json:"killed"`
	Moved    int     `json:"moved"` // maps whose primary was killed
	// Time from the kill until the first, half, and all of those maps have accepted a write.
	First float64            `json:"first_ms"`
	Half  float64            `json:"half_ms"`
	All   float64            `json:"all_ms"`
	CPU   map[string]float64 `json:"cpu_ms"` // per surviving process during that time
}

func parseMaps(args []string, help io.Writer) (s mapsSettings, err error) {
	fs := newFlags("maps", help, &s.common)
	s.nodes, fs.Lookup("nodes").DefValue = 3, "3"
	fs.IntVar(&s.maps, "maps", protocol.MaxMaps, "`number` of maps, including the default map")
	fs.IntVar(&s.replicas, "copies", protocol.DefaultSettings().ReplicationFactor, "`number` of replicas per map")
	fs.IntVar(&s.creators, "creators", 16, "`number` of clients that create maps at the same time")
	fs.DurationVar(&s.settleTime, "settle", 2*time.Second, "pause before the kill")
	fs.StringVar(&s.binDir, "programs", "", "`directory` with the monitor and appnode to measure (default: build them)")
	s.secureFlag(fs)
	if err = s.parse(fs, args); err != nil {
		return s, err
	}
	switch {
	case s.maps < 1 || s.maps > protocol.MaxMaps:
		return s, fmt.Errorf("%w: -maps %d is out of range: 1 to %d", errUsage, s.maps, protocol.MaxMaps)
	case s.creators < 1 || s.creators > maxClients:
		return s, fmt.Errorf("%w: -creators %d is out of range: 1 to %d", errUsage, s.creators, maxClients)
	case s.nodes < 2:
		return s, fmt.Errorf("%w: -nodes must be at least 2, so that a standby can take over", errUsage)
	case s.replicas < 2 || s.replicas > s.nodes:
		return s, fmt.Errorf("%w: -copies %d is out of range: 2 to -nodes (%d)", errUsage, s.replicas, s.nodes)
	}
	return s, nil
}

// runMaps measures how long it takes to create many maps, and to fail over all maps of one node.
func runMaps(ctx context.Context, args []string, stdout, _ io.Writer) error {
	s, err := parseMaps(args, stdout)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, mapsTimeout)
	defer cancel()
	dir, remove, err := tempDir()
	if err != nil {
		return err
	}
	defer remove()
	sub, cleanup, err := newSubject(ctx, dir,
		clusterSpec{nodes: s.nodes, replicas: s.replicas, secure: s.secure, binDir: s.binDir})
	if err != nil {
		return err
	}
	defer cleanup()
	start := time.Now()
	if err := sub.createMaps(ctx, s.maps, s.creators); err != nil {
		return err
	}
	r := mapsResult{Maps: s.maps, Creation: time.Since(start).Seconds()}
	if err := sub.failOverMaps(ctx, s.settleTime, &r); err != nil {
		return err
	}
	if s.format == "json" {
		return writeJSON(stdout, r)
	}
	return r.show(stdout)
}

// createMaps creates maps up to the given total and waits until all their replicas are in sync.
func (s subject) createMaps(ctx context.Context, maps, creators int) error {
	errs := make([]error, creators)
	var wg sync.WaitGroup
	for c := range creators {
		wg.Go(func() {
			for i := 1 + c; i < maps && errs[c] == nil; i += creators {
				errs[c] = s.CreateMap(ctx, fmt.Sprintf("map%d", i))
			}
		})
	}
	wg.Wait()
	if err := cmp.Or(errs...); err != nil {
		return err
	}
	return s.WaitReady(ctx)
}

// failOverMaps kills the node with the most primaries, and writes to each of its maps through the monitor.
func (s subject) failOverMaps(ctx context.Context, settle time.Duration, r *mapsResult) error {
	status, err := s.Status(ctx)
	if err != nil {
		return err
	}
	primaries := map[string][]string{}
	for _, m := range status.Maps {
		primaries[m.Primary] = append(primaries[m.Primary], m.Name)
		if len(primaries[m.Primary]) > len(primaries[r.Killed]) {
			r.Killed = m.Primary
		}
	}
	client := &http.Client{Transport: &http.Transport{DialContext: s.Dial, MaxIdleConnsPerHost: len(status.Maps)}}
	defer client.CloseIdleConnections()
	// Warm up all maps before the kill, a few at a time so that the warm-up is not itself a stress test.
	for _, names := range primaries {
		for batch := range slices.Chunk(names, warmUpConcurrency) {
			if _, err := s.writeToEach(ctx, client, batch, time.Now()); err != nil {
				return err
			}
		}
	}
	if err := s.WaitReady(ctx); err != nil {
		return err
	}
	if err := sleep(ctx, settle); err != nil {
		return err
	}
	before, err := s.cpuTimesExcept(ctx, r.Killed)
	if err != nil {
		return err
	}
	if err := sleep(ctx, metricsGCDelay); err != nil {
		return err
	}
	killed := time.Now()
	if err := s.Kill(r.Killed); err != nil {
		return err
	}
	latencies, err := s.writeToEach(ctx, client, primaries[r.Killed], killed)
	if err != nil {
		return err
	}
	r.Moved, r.First, r.Half, r.All = len(latencies), latencies[0], latencies[len(latencies)/2], latencies[len(latencies)-1]
	r.CPU, err = s.cpuTimesExcept(ctx, r.Killed)
	for name := range r.CPU {
		r.CPU[name] -= before[name]
	}
	return err
}

// writeToEach writes to all maps concurrently. It returns the sorted completion times in milliseconds since start.
func (s subject) writeToEach(ctx context.Context, c *http.Client, maps []string, start time.Time) ([]float64, error) {
	latencies, errs := make([]float64, len(maps)), make([]error, len(maps))
	var writers sync.WaitGroup
	for i, name := range maps {
		writers.Go(func() {
			path := wire.PathMaps + "/" + name + "/state"
			errs[i] = httpx.Call(ctx, c, http.MethodPatch, s.monitorAddress(), path, map[string]string{"bench": name}, nil)
			latencies[i] = 1000 * time.Since(start).Seconds()
		})
	}
	writers.Wait()
	slices.Sort(latencies)
	return latencies, cmp.Or(errs...)
}

// cpuTimesExcept returns the CPU time in milliseconds used by every process except the named one.
func (s subject) cpuTimesExcept(ctx context.Context, name string) (map[string]float64, error) {
	all := map[string]float64{}
	for _, p := range s.Processes() {
		if p.Name == name {
			continue
		}
		seconds, err := scrape(ctx, s.client(), p.URL, "process_cpu_seconds_total")
		if err != nil {
			return nil, err
		}
		all[p.Name] = 1000 * seconds
	}
	return all, nil
}

func (r *mapsResult) show(w io.Writer) error {
	var cpu []string
	for name, ms := range r.CPU {
		cpu = append(cpu, fmt.Sprintf("%s %.0f ms", name, ms))
	}
	slices.Sort(cpu)
	_, err := fmt.Fprintf(w, "%d maps were created in %.1f s.\n"+
		"%s was killed. Its %d maps accepted a write: the first after %.0f ms, half after %.0f ms, all after %.0f ms.\n"+
		"CPU time during failover: %s.\n",
		r.Maps, r.Creation, r.Killed, r.Moved, r.First, r.Half, r.All, strings.Join(cpu, ", "))
	return err
}

// sleep sleeps for d or until ctx is done.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
