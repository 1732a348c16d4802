package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/trials"
	"understudy.example/pkg/understudy"
)

// requestTimeout is longer than any process buffers a request.
const requestTimeout = 15 * time.Second

// accessPath is an access path from clients to the cluster.
type accessPath struct {
	name string
	// open returns a factory for callers and a function that releases them all.
	open func(ctx context.Context, s subject) (caller func() call.Caller, cleanup func(), err error)
}

var accessPaths = []accessPath{
	{"monitor", func(_ context.Context, s subject) (func() call.Caller, func(), error) {
		return func() call.Caller { return s.caller(call.FixedTarget(s.monitorAddress())) }, func() {}, nil
	}},
	{"standby", func(_ context.Context, s subject) (func() call.Caller, func(), error) {
		return func() call.Caller { return s.caller(s.stickyStandby()) }, func() {}, nil
	}},
	{"library", func(_ context.Context, s subject) (func() call.Caller, func(), error) {
		return library(s.monitorAddress(), s.SecretFile())
	}},
	{"proxy", func(ctx context.Context, s subject) (func() call.Caller, func(), error) {
		proxy, err := s.startProxy(ctx)
		return proxyCallers(proxy), func() {}, err
	}},
}

// library opens a single library client shared by all callers.
func library(monitor, secretFile string) (func() call.Caller, func(), error) {
	c, err := understudy.Open(understudy.Options{Monitors: []string{monitor}, SecretFile: secretFile})
	if err != nil {
		return nil, nil, err
	}
	return func() call.Caller { return call.NewLibrary(c, requestTimeout) }, c.Close, nil
}

// startProxy starts a local proxy, which stops with the cluster.
func (s subject) startProxy(ctx context.Context) (cluster.Proxy, error) {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	return s.StartProxy(ctx, cluster.ProxyOptions{Name: "proxy", Flags: []string{"--no-password"}})
}

// proxyCallers returns a factory for plain HTTP clients of a local proxy.
func proxyCallers(proxy cluster.Proxy) func() call.Caller {
	target := call.FixedTarget(proxy.Address)
	return func() call.Caller { return call.NewHTTP(target, requestTimeout) }
}

// stickyStandby returns a target that sticks to a node that was a standby when the client first connected.
func (s subject) stickyStandby() func(context.Context) (string, error) {
	chosen := ""
	return func(ctx context.Context) (string, error) {
		if chosen != "" {
			return chosen, nil
		}
		status, err := s.Status(ctx)
		if err != nil {
			return "", err
		}
		for _, n := range status.Nodes {
			if n.Name != status.Maps[0].Primary && slices.Contains(status.Maps[0].InSync, n.Name) {
				chosen = n.Address
				return chosen, nil
			}
		}
		return "", errors.New("no standby is in sync")
	}
}

func accessPathNames() []string {
	var names []string
	for _, ap := range accessPaths {
		names = append(names, ap.name)
	}
	return names
}

// openCluster starts a cluster, with partitionable links if needed, and completes the options.
func (p *plan) openCluster(ctx context.Context, dir string) (trials.Cluster, func(), error) {
	s, cleanup, err := newSubject(ctx, dir, clusterSpec{
		nodes: p.nodes, monitors: p.Kind.Monitors, partitionable: p.Kind.NeedsPartition, secure: p.secure,
		bucket: p.Kind.Bucket,
	})
	if err != nil {
		return nil, nil, err
	}
	for _, ap := range accessPaths {
		if ap.name != p.path {
			continue
		}
		caller, closeCallers, err := ap.open(ctx, s)
		if err != nil {
			cleanup()
			return nil, nil, err
		}
		p.Open, p.IdempotencyKeys, p.Conditional = caller, true, true
		return s, func() { closeCallers(); cleanup() }, nil
	}
	panic("bench: unknown access path after validation")
}
