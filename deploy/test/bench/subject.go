package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	readyTimeout = 15 * time.Second
	callTimeout  = 15 * time.Second
	// retryInterval is the delay between requests to the monitor when polling or retrying.
	retryInterval = 20 * time.Millisecond
	// removeBatchSize limits the number of keys deleted per request.
	removeBatchSize = 2000
)

// subject is a cluster under test.
type subject struct {
	*cluster.Cluster
	links *links // nil if partitions are not supported
}

// tempDir creates a directory for a system under test and returns a function that removes it.
func tempDir() (dir string, remove func(), err error) {
	dir, err = os.MkdirTemp("", "understudy-bench-")
	if err != nil {
		return "", nil, fmt.Errorf("create temporary directory: %w", err)
	}
	return dir, func() { _ = os.RemoveAll(dir) }, nil // a leftover temporary directory is harmless
}

// clusterSpec describes the cluster to start.
type clusterSpec struct {
	nodes         int
	replicas      int  // per map; 0 for one on every node
	monitors      int  // 0 means 1
	bucket        bool // add a witness
	partitionable bool // support partitions
	secure        bool
	binDir        string // directory of binaries; "" to build them
}

func (s clusterSpec) binaries(ctx context.Context) (cluster.Binaries, error) {
	if s.binDir == "" {
		return cluster.Build(ctx)
	}
	dir, err := filepath.Abs(s.binDir) // a bare name would be looked up in PATH
	return cluster.BinariesIn(dir), err
}

// newSubject builds and starts a cluster in dir, passing flags to the monitors. cleanup stops it.
func newSubject(ctx context.Context, dir string, spec clusterSpec, flags ...string) (s subject, cleanup func(), err error) {
	binaries, err := spec.binaries(ctx)
	if err != nil {
		return s, nil, err
	}
	opts := cluster.Options{
		Binaries: binaries, Nodes: spec.nodes, ReplicationFactor: spec.replicas, Monitors: max(1, spec.monitors),
		Secure: spec.secure,
		Bucket: spec.bucket,
		Dir:    dir, MonitorFlags: flags, Log: zerolog.Nop(),
	}
	if spec.partitionable {
		s.links = newLinks(ctx)
		opts.Route = s.links.route
	}
	s.Cluster, err = cluster.Start(ctx, opts)
	if err != nil {
		s.links.close()
		return s, nil, err
	}
	cleanup = func() {
		s.Close()
		s.links.close()
	}
	readyCtx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if err := s.WaitReady(readyCtx); err != nil {
		cleanup()
		return s, nil, err
	}
	return s, cleanup, nil
}

// Primary returns the serving primary of the first map.
func (s subject) Primary(ctx context.Context) (name, address string, err error) {
	status, err := s.Status(ctx)
	if err != nil {
		return "", "", err
	}
	return primary(status)
}

func primary(status wire.Cluster) (name, address string, err error) {
	if len(status.Maps) == 0 {
		return "", "", errors.New("no primary is serving: no node has joined")
	}
	if m := status.Maps[0]; m.Primary == "" || !m.Serving {
		return "", "", fmt.Errorf("no primary is serving: epoch %d of %q, in sync %v, failover possible: %t %s",
			m.Epoch, m.Primary, m.InSync, m.Failover.Possible, m.Failover.Reason.Error())
	}
	name = status.Maps[0].Primary
	for _, n := range status.Nodes {
		if n.Name == name {
			return name, n.Address, nil
		}
	}
	return "", "", fmt.Errorf("the monitor reports no address for primary %s", name)
}

// caller returns an HTTP caller.
func (s subject) caller(target func(context.Context) (string, error)) call.Caller {
	c := call.NewHTTP(target, requestTimeout)
	c.Dial = s.Dial
	return c
}

// client returns an HTTP client without keep-alives.
func (s subject) client() *http.Client {
	return &http.Client{Transport: &http.Transport{DialContext: s.Dial, DisableKeepAlives: true}}
}

func (s subject) monitorAddress() string { return strings.TrimPrefix(s.MonitorURL(), "http://") }

// Items waits until all replicas are at the same position and returns the keys with the given prefix. It fails if the
// replicas differ.
func (s subject) Items(ctx context.Context, prefix string) ([]wire.Item, error) {
	if err := s.WaitConverged(ctx); err != nil {
		return nil, err
	}
	all, err := s.ConsistentItems(ctx)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(it wire.Item) bool { return !strings.HasPrefix(it.Key, prefix) }), nil
}

// Remove deletes keys through the monitor.
func (s subject) Remove(ctx context.Context, keys []string) error {
	for chunk := range slices.Chunk(keys, removeBatchSize) {
		patch := make(map[string]*string, len(chunk))
		for _, k := range chunk {
			patch[k] = nil
		}
		body, err := json.Marshal(patch)
		if err != nil {
			return err
		}
		if err := s.call(ctx, http.MethodPatch, "/v1/state", body); err != nil {
			return err
		}
	}
	return nil
}

// Switchover requests a switchover and retries on retryable errors. A monitor that was starved of CPU rejects the
// request until its grace period is over.
func (s subject) Switchover(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for {
		err := s.call(ctx, http.MethodPost, "/v1/switchover", []byte("{}"))
		if code := problem.CodeOf(err); err == nil || (code != problem.StaleVersion && !code.Meaning().Retryable) {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(retryInterval):
		}
	}
}

// call sends a request to the monitor and returns an error unless it succeeds.
func (s subject) call(ctx context.Context, method, path string, body []byte) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, s.MonitorURL()+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Prefer", "return=minimal")
	res, err := s.client().Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	response, err := io.ReadAll(res.Body)
	if err != nil {
		return err
	}
	if res.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s: %w", method, path, httpx.ParseError(res.StatusCode, res.Header, response))
	}
	return nil
}
