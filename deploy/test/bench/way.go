package main

import (
	"context"
	"errors"
	"slices"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/trials"
	"understudy.example/pkg/understudy"
)

// holdTimeout is longer than any process holds a request.
const holdTimeout = 15 * time.Second

// way is how clients reach the cluster.
type way struct {
	name string
	// open returns a caller for each of many clients, and what ends them all.
	open func(s subject) (caller func() call.Caller, end func(), err error)
}

var ways = []way{
	{"monitor", func(s subject) (func() call.Caller, func(), error) {
		return func() call.Caller { return s.caller(call.At(s.monitorAddress())) }, func() {}, nil
	}},
	{"standby", func(s subject) (func() call.Caller, func(), error) {
		return func() call.Caller { return s.caller(s.standbyAtFirst()) }, func() {}, nil
	}},
	{"library", func(s subject) (func() call.Caller, func(), error) {
		return library(s.monitorAddress(), s.SecretFile())
	}},
}

// library opens one client of the library for all callers.
func library(monitor, secretFile string) (func() call.Caller, func(), error) {
	c, err := understudy.Open(understudy.Options{Monitors: []string{monitor}, SecretFile: secretFile})
	if err != nil {
		return nil, nil, err
	}
	return func() call.Caller { return call.NewLibrary(c, holdTimeout) }, c.Close, nil
}

// standbyAtFirst is a target for a client that stays with one node: a standby when the client
// first connects.
func (s subject) standbyAtFirst() func(context.Context) (string, error) {
	chosen := ""
	return func(ctx context.Context) (string, error) {
		if chosen != "" {
			return chosen, nil
		}
		view, err := s.View(ctx)
		if err != nil {
			return "", err
		}
		for _, n := range view.Nodes {
			if n.Name != view.Maps[0].Primary && slices.Contains(view.Maps[0].InSync, n.Name) {
				chosen = n.Address
				return chosen, nil
			}
		}
		return "", errors.New("no standby is in sync")
	}
}

func wayNames() []string {
	var names []string
	for _, w := range ways {
		names = append(names, w.name)
	}
	return names
}

// openWay starts a cluster, with links that can be cut where that is needed, and
// completes the options.
func (p *plan) openWay(ctx context.Context, dir string) (trials.Cluster, func(), error) {
	s, end, err := newSubject(ctx, dir, size{
		nodes: p.nodes, monitors: p.Kind.Monitors, linked: p.Kind.Linked, secure: p.secure,
	})
	if err != nil {
		return nil, nil, err
	}
	for _, w := range ways {
		if w.name != p.way {
			continue
		}
		caller, hangUp, err := w.open(s)
		if err != nil {
			end()
			return nil, nil, err
		}
		p.Open, p.Named, p.Conditional = caller, true, true
		return s, func() { hangUp(); end() }, nil
	}
	panic("bench: a way that has been checked is not known")
}
