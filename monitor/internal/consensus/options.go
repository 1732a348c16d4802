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

// These are Raft's timeouts. They are part of the promised failover time if the leading monitor and a primary fail
// together: the other monitors notice the leader's failure only after heartbeatTimeout.
const (
	heartbeatTimeout = 300 * time.Millisecond
	electionTimeout  = 300 * time.Millisecond
	// leaseTimeout is below the election timeout, so that an isolated leader steps down before
	// another is elected. It is well above the heartbeat interval, so that a busy machine keeps
	// its leadership.
	leaseTimeout = 250 * time.Millisecond
	// commitTimeout is the interval of the empty messages to each follower. Changes reach
	// followers earlier: see [Store.announceCommits].
	commitTimeout = 250 * time.Millisecond
)

// Raft takes a snapshot and truncates its log after snapshotThreshold new entries. It keeps twice as many entries
// before the snapshot. So the log reaches back to the previous snapshot, in case the newest one is damaged.
const (
	snapshotThreshold = 1024
	trailingLogs      = 2 * snapshotThreshold
	retainSnapshots   = 2
)

// Peer is one item of the flag --peers: a monitor's name and its host:port, or a bucket's name and its URL.
type Peer struct{ Name, Address string }

// Options configure a [Store] and its [Membership].
type Options struct {
	Name string // the monitor's name; a data directory belongs to one name
	Dir  string // the data directory; it is created if missing
	// Reserve is disk space that is released for the log when the disk is full. It may be nil.
	Reserve *disk.Reserve
	// Peers are the monitors that found the registry together, including this one. If there are no others, an empty
	// directory becomes a registry of one voter at once.
	Peers   []Peer
	Address string // host:port under which the others reach this monitor
	// MovedFrom confirms that the data directory was moved here from this address, and runs nowhere else.
	MovedFrom string
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	Bucket    BucketClient // is used only if a bucket votes, or is to be added
	// HeartbeatAges returns the age of each node's last heartbeat to this monitor, in milliseconds, by node name.
	HeartbeatAges func() map[string]int64
	// Unreached returns [wire.MonitorSelf.Unreached]. It may be nil.
	Unreached func() map[string]protocol.Incarnation
	// Encryption returns the state of this monitor's encryption, for the status.
	Encryption func() *wire.Encryption
	// DiskErr returns why this monitor's disk cannot be written, or nil. It may be nil, and must not block.
	DiskErr func() error

	Program  protocol.Program  // this monitor's version and feature level
	Settings protocol.Settings // used only for a new cluster: an existing registry keeps its own
	Log      zerolog.Logger
	Rand     io.Reader // the source of the cluster id and the log's uuid; nil means crypto/rand

	// BeforeWrite is called as a part of each write to the log, so that tests can slow the disk down. If it returns an
	// error, the write fails. It may be nil.
	BeforeWrite func() error
	// AfterWrite gets the result of each write to the log. It may be nil, and must not block.
	AfterWrite func(error)

	// OnChange receives each new state, also while the log is replayed at the start. OnLeader is called whenever the
	// result of [Store.IsLeader] changes. Both may be nil, and may be called before Open returns. They must not block,
	// and must not call Apply or Close. Neither is called concurrently with itself.
	OnChange func(registry.Registry)
	OnLeader func(leads bool)
}

func (o Options) withDefaults() Options {
	if o.Rand == nil {
		o.Rand = rand.Reader
	}
	if o.DiskErr == nil {
		o.DiskErr = func() error { return nil }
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
		return errors.New("monitor name and data directory are required")
	}
	return o.Settings.Validate()
}
