package replica

import (
	"context"
	"net"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/appnode/internal/journal"
	"understudy.example/appnode/replication"
	"understudy.example/pkg/protocol"
)

// Epochs durably stores each map's accepted epoch.
type Epochs interface {
	AcceptedEpoch(protocol.MapID) protocol.Epoch
	SetAcceptedEpoch(protocol.MapID, protocol.Epoch) error
	// MarkFailed records, for the next startup, that an fsync of the map's journal failed.
	MarkFailed(id protocol.MapID, reason string) error
}

// Options configures a replica. It must not be modified after [New].
type Options struct {
	// Name is the node's name, used in responses and error messages.
	Name string
	// Cluster returns the cluster ID, or "" if the node has not joined a cluster yet.
	Cluster func() string
	Map     protocol.MapID
	Self    protocol.ReplicaIncarnation
	Epochs  Epochs
	Offsets ClockOffsets
	Journal *journal.Journal
	// Commit is the highest seq known from disk to be committed.
	Commit protocol.Seq
	Config replication.Limits
	// Profile is the JSON document that a new map's first primary writes to the map. It may be nil.
	Profile []byte
	// Async indicates that the node is an asynchronous standby, whose link to the primary may be slow.
	Async bool
	// DedupBytes limits this map's deduplication cache regardless of its members' memory. Zero means
	// no such limit. Tests set it.
	DedupBytes int64
	// SnapshotBytes is the minimum journal growth between snapshots. If the last snapshot is larger, its size is used
	// instead.
	SnapshotBytes int64
	// ScrubInterval is the interval between journal scrubs. Zero disables scrubbing but not repairs.
	ScrubInterval time.Duration
	// RewriteInterval is the time within which a change causes the journal's files to be replaced. Zero disables that.
	RewriteInterval time.Duration

	// WallClock and Uptime are the machine's clocks. If Uptime is nil, it is Go's monotonic clock. That stops
	// while the machine is suspended, so the replica then trusts no read lease.
	WallClock func() time.Time
	Uptime    func() time.Duration

	// CrashedAt is when the node last started after an unclean exit, by WallClock, or zero if it has not.
	CrashedAt time.Time

	// UsersVersion returns the version of the node's user list. It must not block.
	UsersVersion func() protocol.Version
	// Level returns the cluster's feature level as far as the node knows. It must not block.
	Level func() protocol.FeatureLevel

	// Dial connects to another node.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Address returns the address of a replica's node, if known.
	Address func(protocol.UUID) (string, bool)
	// IncarnationAt queries the node at address for its incarnation.
	IncarnationAt func(ctx context.Context, address string) (protocol.ReplicaIncarnation, error)
	// NodeName returns the name of a replica's node, for logs and error messages.
	NodeName func(protocol.UUID) string
	// Propose sends an in-sync set change to the monitors. It must not block.
	Propose func(protocol.ChangeInSync)
	// OnChange is called after a status change that should be reported to the monitors immediately. It must not block.
	OnChange func()

	// Shared may be nil if this is the node's only replica.
	Shared  *Shared
	Metrics *Metrics
	Log     zerolog.Logger
}
