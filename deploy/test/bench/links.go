package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"understudy.example/deploy/test/internal/forward"
)

// links proxies all connections between the monitor and the nodes, and among the nodes, to simulate partitions. As in a
// real partition, in-flight data stalls and neither side sees an error.
type links struct {
	ctx context.Context

	mu  sync.Mutex // guards all
	all map[linkID]*forward.Forwarder
}

// linkID identifies a link by its endpoints. An empty from means any process.
type linkID struct{ from, to string }

func newLinks(ctx context.Context) *links {
	return &links{ctx: ctx, all: map[linkID]*forward.Forwarder{}}
}

// route inserts a proxy into a route. It implements [cluster.Options.Route].
func (l *links) route(from, to, address string) (string, error) {
	f, err := forward.Listen(l.ctx, address, func(string) string { return "" })
	if err != nil {
		return "", err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.all[linkID{from, to}] = f
	return f.Address(), nil
}

// set partitions or heals the links to a node and from it to the monitor. A primary has no other links.
func (l *links) set(node string, c forward.Cut) error {
	if l == nil {
		return errors.New("the cluster was started without links, so it cannot be partitioned")
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all[linkID{"", node}] == nil {
		return fmt.Errorf("there is no link to a node %q", node)
	}
	for id, f := range l.all {
		if id.from == node || id.to == node {
			f.Set("", c)
		}
	}
	return nil
}

func (l *links) close() {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, f := range l.all {
		_ = f.Close() // closes only the listener; its connections have ended
	}
}

// Partition partitions a node from all other processes.
func (s subject) Partition(name string) error { return s.links.set(name, forward.Both()) }

// Heal removes a partition.
func (s subject) Heal(name string) error { return s.links.set(name, forward.Cut{}) }
