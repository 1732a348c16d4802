package attack

import (
	"context"
	"crypto/rand"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"understudy.example/pkg/transport/wire"
)

// neighbour is a well-behaved user. It never retries a request or replaces a persistent connection, so every rejection
// and every closed connection is detected.
type neighbour struct {
	ctx        context.Context
	close      context.CancelFunc // closes all connections
	setup      Setup
	protocols  []Protocol      // HTTP and the attacked protocol
	persistent map[string]conn // by protocol name and address
}

func newNeighbour(ctx context.Context, s Setup, attacked Protocol) *neighbour {
	n := &neighbour{setup: s, protocols: []Protocol{httpProtocol()}, persistent: map[string]conn{}}
	n.ctx, n.close = context.WithCancel(ctx)
	if !attacked.preAuth && attacked.name != httpProtocol().name {
		n.protocols = append(n.protocols, attacked)
	}
	return n
}

// probe sends requests to the target and the other process over each protocol, on both a persistent and a new
// connection.
func (n *neighbour) probe() error {
	timer := time.AfterFunc(n.setup.Timeout, n.close)
	defer timer.Stop()
	for _, address := range []string{n.setup.Target, n.setup.Other} {
		for _, protocol := range n.protocols {
			err := n.probeProtocol(protocol, address)
			if err != nil && n.ctx.Err() != nil {
				err = fmt.Errorf("not within %s: %w", n.setup.Timeout, err)
			}
			if err != nil {
				return fmt.Errorf("%s at %s: %w", protocol.name, address, err)
			}
		}
	}
	return nil
}

func (n *neighbour) probeProtocol(protocol Protocol, address string) error {
	persistent := n.persistent[protocol.name+address]
	if persistent == nil { // The first connection also counts as a new one.
		c, err := protocol.connect(n.ctx, n.setup.From(0), address, n.setup.Neighbour)
		if err != nil {
			return err
		}
		n.persistent[protocol.name+address] = c
		return use(protocol, c)
	}
	if err := use(protocol, persistent); err != nil {
		return fmt.Errorf("on an open connection: %w", err)
	}
	if err := n.logIn(protocol, address); err != nil {
		return fmt.Errorf("on a new connection: %w", err)
	}
	return nil
}

// logIn opens a connection and authenticates, with the protocol's login call or else with an ordinary call.
func (n *neighbour) logIn(protocol Protocol, address string) error {
	ctx, cancel := context.WithCancel(n.ctx)
	defer cancel()
	password := n.setup.Neighbour
	if protocol.login != nil {
		password = ""
	}
	c, err := protocol.connect(ctx, n.setup.From(0), address, password)
	switch {
	case err != nil:
		return err
	case protocol.login == nil:
		return use(protocol, c)
	}
	_, err = exchange(c, protocol.login(n.setup.Neighbour))
	return err
}

// use writes and reads a key. Over HTTP, it also verifies the value.
func use(protocol Protocol, c conn) error {
	if protocol.name != httpProtocol().name {
		_, err := exchange(c, protocol.message(plain, parameters{writer: true, forward: true}))
		return err
	}
	const key = "attack/neighbour"
	value := rand.Text()
	if _, err := exchange(c, httpPut(key, []byte(value))); err != nil {
		return fmt.Errorf("write: %w", err)
	}
	got, err := exchange(c, httpGet("/v1/kv/"+key))
	switch {
	case err != nil:
		return fmt.Errorf("read: %w", err)
	case string(got) != value:
		return fmt.Errorf("wrote %q, and read %q", value, got)
	}
	return nil
}

// prepare writes the keys that attacks on r read. It returns the revision of the first key, tinyKey.
func prepare(ctx context.Context, s Setup, r Resource) (since int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, arrivalTimeout)
	defer cancel()
	c, err := httpProtocol().connect(ctx, s.From(0), s.Target, s.Neighbour)
	if err != nil {
		return 0, err
	}
	if _, err := exchange(c, httpPut(tinyKey, []byte("x"))); err != nil {
		return 0, err
	}
	revision := c.(*httpConn).last.Header.Get(wire.HeaderRevision)
	var writes []message
	if r == UnreadResponses {
		writes = append(writes, httpPut(shortKey, filler(shortBytes)), httpPut(longKey, filler(largeBytes)))
	}
	if r == CostlyWork {
		body := mergePatch(manyKeys, s.Keys, strconv.Quote(revision))
		writes = append(writes, message{method: http.MethodPatch, path: "/v1/state", body: body})
	}
	for _, m := range writes {
		if _, err := exchange(c, m); err != nil {
			return 0, err
		}
	}
	return strconv.ParseInt(revision, 10, 64)
}
