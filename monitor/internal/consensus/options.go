package consensus

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/transport/wire"
)

// Raft's timeouts. They are part of the promised failover time when a leading monitor and a
// primary fail together: a monitor's failure is detected after the heartbeat timeout.
const (
	heartbeatTimeout = 300 * time.Millisecond
	electionTimeout  = 300 * time.Millisecond
	// leaseTimeout is below the election timeout, so that an isolated leader steps down before
	// another is elected. It is well above the heartbeat interval, so that a busy machine keeps
	// its leadership.
	leaseTimeout = 250 * time.Millisecond
	// commitTimeout is the interval of the empty messages to each follower. Changes reach
	// followers earlier: see spread.go.
	commitTimeout = 250 * time.Millisecond
)

// The log is truncated every snapshotEvery entries. Twice as many entries stay behind the
// newest snapshot. So the log reaches back to the previous snapshot, in case the newest is
// damaged.
const (
	snapshotEvery   = 1024
	trailingLogs    = 2 * snapshotEvery
	retainSnapshots = 2
)

// Peer is a monitor of the flag -peers.
type Peer struct{ Name, Address string }

// Options are what [Open] needs.
type Options struct {
	Name string // the monitor's name; a data directory belongs to one name
	Dir  string // the data directory; it is created if missing
	// Reserve keeps disk space for the log. It may be nil.
	Reserve *disk.Reserve
	// Peers are the monitors that create the registry together, including this one. Without others, an
	// empty directory becomes a registry of one voter at once.
	Peers   []Peer
	Address string // host:port under which the others reach this monitor
	Dial    func(ctx context.Context, network, address string) (net.Conn, error)
	// Hears returns the age of each node's last heartbeat, in milliseconds.
	Hears func() map[string]int64
	// Encryption describes how this monitor is reached.
	Encryption func() *wire.Encryption

	Program  protocol.Program  // of this monitor
	Settings protocol.Settings // of a new cluster; an existing registry keeps its own
	Log      zerolog.Logger
	Rand     io.Reader // for the cluster id and the directory's uuid; nil: crypto/rand

	// OnChange receives the new state after each batch of the log, also of those replayed at the start.
	// OnLeader is called when this monitor starts to lead, with all earlier commands applied,
	// and when it stops. Both may be called before Open returns. They must not block, and must
	// not call Apply or Close. Neither is called concurrently with itself.
	OnChange func(registry.Registry)
	OnLeader func(leads bool)
}

func (o Options) withDefaults() Options {
	if o.Rand == nil {
		o.Rand = rand.Reader
	}
	if o.OnChange == nil {
		o.OnChange = func(registry.Registry) {}
	}
	if o.OnLeader == nil {
		o.OnLeader = func(bool) {}
	}
	return o
}

func (o Options) validate() error {
	if o.Name == "" || o.Dir == "" {
		return errors.New("a registry needs the monitor's name and a data directory")
	}
	return o.Settings.Validate()
}
