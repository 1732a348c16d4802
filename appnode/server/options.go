package server

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
)

// Options are the settings of a node. Begin with [DefaultOptions]. docs/settings.md describes their flags.
type Options struct {
	daemon.Options
	// Monitors has the host:port of at least one monitor. The node learns the others from the registry.
	Monitors []string
	// Profile is the profile of the default map as JSON, or nil. It is used only if that map is created here.
	Profile []byte
	// Priority orders the candidates for a promotion, from 0 (never promoted) to 100. A follower ignores it.
	Priority int
	// Async makes this node keep a copy of all maps that no write waits for.
	Async bool
	// Fsync syncs every write to the disk before it counts as durable. Without it, a power failure may lose
	// acknowledged writes.
	Fsync bool
	// MaxBytes limits the memory of each map. 0 means no limit.
	MaxBytes int64
	// AllMapsBytes limits the memory of all maps together. 0 means no limit. It may be [FromMemory].
	AllMapsBytes int64
	// HistoryBytes limits the memory for the earlier states of all maps together. It may be [FromMemory].
	HistoryBytes int64
	// SnapshotBytes is how much a map's journal grows between two snapshots. It is at least 64 KiB.
	SnapshotBytes int64
	// SegmentBytes is the size of one file of a journal. 0 means 16 MiB.
	SegmentBytes int64
	// ScrubInterval is the time between two verifications of the data directory. 0 disables them.
	ScrubInterval time.Duration
	// HandOff bounds how long a stopping node hands over its roles. It is at most a minute. With 0 the node stops
	// without a hand-over.
	HandOff time.Duration
	// VIP is an address that the primary of the default map has, as "IP" or "IP@INTERFACE". It may be
	// empty.
	VIP string

	// Tests replace the fields below.
	Files    Files
	Protocol replication.Limits
	Kill     func()  // ends the process at once, as a crash would
	Machine  Machine // nil means the kernel of this machine
}

// Files is the file system of the data directory.
type Files = disk.FS

// Machine sets and removes the virtual address on the node's machine.
type Machine = vip.Machine

// DefaultOptions returns the options for which the documented guarantees hold.
func DefaultOptions() Options {
	o := Options{
		Options:       daemon.DefaultOptions(),
		Monitors:      []string{"127.0.0.1:8080"},
		Priority:      protocol.DefaultPriority,
		Fsync:         true,
		AllMapsBytes:  FromMemory,
		HistoryBytes:  FromMemory,
		SnapshotBytes: 64 << 20,
		ScrubInterval: 24 * time.Hour,
		HandOff:       5 * time.Second,
		Files:         disk.OS(),
		Protocol:      replication.DefaultLimits(),
		Kill:          func() {},
	}
	o.Listen = "127.0.0.1:8081"
	return o
}

// Validate checks every option, and the relations between them. Its errors are meant for the operator.
func (o Options) Validate() error {
	switch {
	case o.Name == "":
		return errors.New("node name is required, for example --name app1")
	case len(o.Monitors) == 0:
		return errors.New("at least one monitor is required: --monitors host:port")
	case o.Priority < 0 || o.Priority > 100:
		return fmt.Errorf("priority %d is out of range: 0 (never promoted) to 100", o.Priority)
	case o.AllMapsBytes < 0 && o.AllMapsBytes != FromMemory:
		return fmt.Errorf("all-maps-bytes %d is negative: 0 means no limit", o.AllMapsBytes)
	case o.HistoryBytes < 0 && o.HistoryBytes != FromMemory:
		return fmt.Errorf("history-bytes %d is negative", o.HistoryBytes)
	case o.SnapshotBytes < 1<<16:
		return fmt.Errorf("snapshot-bytes %d is too small: must be at least 65536", o.SnapshotBytes)
	case o.ScrubInterval != 0 && o.ScrubInterval < time.Second:
		return fmt.Errorf("scrub-interval %s is too short: must be at least 1s, or 0s to disable scrubbing", o.ScrubInterval)
	case o.HandOff < 0 || o.HandOff > time.Minute:
		return fmt.Errorf("hand-off %s is out of range: 0s (stop immediately) to 1m", o.HandOff)
	case o.MaxBytes < 0:
		return fmt.Errorf("max-bytes %d is negative: 0 means no limit", o.MaxBytes)
	}
	if o.Profile != nil {
		if _, err := store.ParseProfile(o.Profile); err != nil {
			return err
		}
	}
	for _, address := range o.Monitors {
		if err := daemon.CheckAddress("--monitors", address); err != nil {
			return err
		}
	}
	if err := o.Options.Validate("node"); err != nil {
		return err
	}
	return o.checkVIP()
}

// checkVIP returns an error for a virtual address that cannot be right on any machine. Package vip checks
// later whether it fits this one.
func (o Options) checkVIP() error {
	if o.VIP == "" {
		return nil
	}
	a, err := vip.Parse(o.VIP)
	if err != nil {
		return err
	}
	for _, address := range append([]string{o.Listen, o.Address()}, o.Monitors...) {
		host, _, _ := net.SplitHostPort(address)
		if ip, _ := netip.ParseAddr(host); ip.Unmap() == a.IP {
			return fmt.Errorf("--vip %s is also in --listen, --advertise or --monitors: "+
				"those flags require static addresses, so choose an unused one", a.IP)
		}
	}
	if o.SecretFile == "" && !o.Insecure {
		return fmt.Errorf("--vip %s would accept requests from any machine without encryption: "+
			"add --secret-file, or allow it with --insecure", a.IP)
	}
	return nil
}
