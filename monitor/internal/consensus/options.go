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

// Raft timeouts. They contribute to the guaranteed failover time when the leader and a primary fail together, because
// followers detect the leader's failure only after heartbeatTimeout.
const (
	heartbeatTimeout = 300 * time.Millisecond
	electionTimeout  = 300 * time.Millisecond
	// leaseTimeout is shorter than the election timeout, so that a partitioned leader steps down before another is
	// elected. It is well above the heartbeat interval, so that a busy machine retains leadership.
	leaseTimeout = 250 * time.Millisecond
	// commitTimeout is the interval between empty AppendEntries RPCs to each follower. Changes reach followers sooner;
	// see [Store.announceCommits].
	commitTimeout = 250 * time.Millisecond
)

// Raft takes a snapshot and compacts its log every snapshotThreshold entries. It retains twice that many trailing
// entries, so that the log reaches back to the previous snapshot in case the latest is corrupt.
const (
	snapshotThreshold = 1024
	trailingLogs      = 2 * snapshotThreshold
	retainSnapshots   = 2
)

// Peer is one element of --peers: a monitor's name and host:port, or a bucket's name and URL.
type Peer struct{ Name, Address string }

// Options configures a [Store] and its [Membership].
type Options struct {
	Name string // monitor name; a data directory is bound to one name
	Dir  string // data directory; created if missing
	// Reserve is disk space that is released for the log when the disk is full. It may be nil.
	Reserve *disk.Reserve
	// Peers lists the monitors that bootstrap the registry, including this one. If there are no others, an empty
	// directory immediately becomes a single-voter registry.
	Peers   []Peer
	Address string // host:port at which peers reach this monitor
	// MovedFrom confirms that the data directory was moved from this address and is not in use elsewhere.
	MovedFrom string
	Dial      func(ctx context.Context, network, address string) (net.Conn, error)
	Bucket    BucketClient // used only if a witness is configured or being added
	// HeartbeatAges returns the age of each node's last heartbeat to this monitor, in milliseconds, by node name.
	HeartbeatAges func() map[string]int64
	// UnreachableNodes returns [wire.MonitorReport.UnreachableNodes]. It may be nil.
	UnreachableNodes func() map[string]protocol.Incarnation
	// CannotConnect returns [wire.MonitorReport.CannotConnect]. It may be nil.
	CannotConnect func() []string
	// Alert returns [wire.MonitorReport.Alert]. It may be nil.
	Alert func() *wire.Alert
	// HasHook is this monitor's [wire.MonitorStatus.HasHook].
	HasHook bool
	// Encryption returns this monitor's encryption status.
	Encryption func() *wire.Encryption
	// DiskErr returns an error if this monitor's disk is not writable. It may be nil, and must not block.
	DiskErr func() error
	// BackupFailed returns [wire.MonitorReport.BackupFailed]. It may be nil, and must not block.
	BackupFailed func() bool
	// RestartFault returns [wire.MonitorReport.RestartFault]. It may be nil, and must not block.
	RestartFault func() *wire.RestartFault
	// UnusableSettings is the same for [wire.MonitorReport.UnusableSettings].
	UnusableSettings func() *wire.UnusableSettings

	Build    protocol.BuildInfo // this monitor's version and feature level
	Settings protocol.Settings  // initial settings; ignored by an existing registry
	Log      zerolog.Logger
	Rand     io.Reader // entropy for the cluster ID and the log's UUID; nil means crypto/rand

	// BeforeWrite, if not nil, is called as part of each log write so that tests can simulate a slow disk. If it
	// returns an error, the write fails.
	BeforeWrite func() error
	// AfterWrite, if not nil, is called with the result of each log write. It must not block.
	AfterWrite func(error)

	// OnChange is called with each new state, including during log replay on startup. OnLeader is called whenever the
	// result of [Store.IsLeader] changes. Both may be nil, and may be called before Open returns. They must not block
	// or call Apply or Close. Neither is called concurrently with itself.
	OnChange func(registry.Registry)
	OnLeader func(isLeader bool)
}

func (o Options) withDefaults() Options {
	if o.Rand == nil {
		o.Rand = rand.Reader
	}
	if o.DiskErr == nil {
		o.DiskErr = func() error { return nil }
	}
	if o.BackupFailed == nil {
		o.BackupFailed = func() bool { return false }
	}
	if o.UnusableSettings == nil {
		o.UnusableSettings = func() *wire.UnusableSettings { return nil }
	}
	if o.RestartFault == nil {
		o.RestartFault = func() *wire.RestartFault { return nil }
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
