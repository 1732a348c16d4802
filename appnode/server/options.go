package server

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/appnode/internal/vip"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	protocolreplica "understudy.example/pkg/protocol/replication"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/disk"
)

// Options are the node's settings.
type Options struct {
	daemon.Options
	Monitors []string // host:port of the monitors at the first start; later the registry lists them
	// Profile is the default map's profile as JSON, in case the map is created here; nil for
	// none.
	Profile  []byte
	Priority int // for a promotion: 0 (never) to 100
	// Follower makes this node a copy of all maps that no write waits for. Priority does not count then.
	Follower bool
	// Fsync syncs every write to the disk before it counts as durable. Without it, a power
	// failure may lose acknowledged writes.
	Fsync         bool
	MaxBytes      int64 // of each map in memory; 0: no limit
	HistoryBytes  int64 // of memory for the earlier states of all maps
	SnapshotBytes int64 // of a map's journal between two snapshots
	SegmentBytes  int64 // of a file of a journal; 0: 16 MiB
	// HandOff bounds how long a stopping node hands over its role; 0: it stops at once.
	HandOff time.Duration
	// VirtualAddress is "IP" or "IP@INTERFACE": the primary of the default map has it. Empty: none.
	VirtualAddress string

	// Tests replace these.
	Files    Files
	Protocol protocolreplica.Config
	Kill     func()  // ends the process at once, as a crash would
	Machine  Machine // nil: this one
}

// Files is the file system of the data directory.
type Files = disk.FS

// Machine is the kernel's part of a virtual address.
type Machine = vip.Machine

// DefaultOptions returns the options for which the documented guarantees hold.
func DefaultOptions() Options {
	o := Options{
		Options:       daemon.DefaultOptions(),
		Monitors:      []string{"127.0.0.1:8080"},
		Priority:      protocol.DefaultPriority,
		Fsync:         true,
		HistoryBytes:  replica.DefaultHistoryBytes,
		SnapshotBytes: 64 << 20,
		HandOff:       5 * time.Second,
		Files:         disk.OS(),
		Protocol:      protocolreplica.DefaultConfig(),
		Kill:          func() {},
	}
	o.Listen = "127.0.0.1:8081"
	return o
}

// Validate checks every option, and the relations between them.
func (o Options) Validate() error {
	switch {
	case o.Name == "":
		return errors.New("a node needs a name: -name app1")
	case len(o.Monitors) == 0:
		return errors.New("a node needs at least one monitor: -monitors host:port")
	case o.Priority < 0 || o.Priority > 100:
		return fmt.Errorf("priority %d is out of range: 0 (never promoted) to 100", o.Priority)
	case o.HistoryBytes < 0:
		return fmt.Errorf("history-bytes %d is negative", o.HistoryBytes)
	case o.SnapshotBytes < 1<<16:
		return fmt.Errorf("snapshot-bytes %d is too small: at least 65536", o.SnapshotBytes)
	case o.HandOff < 0 || o.HandOff > time.Minute:
		return fmt.Errorf("hand-off %s is out of range: 0s (just stop) to 1m", o.HandOff)
	case o.MaxBytes < 0:
		return fmt.Errorf("max-bytes %d is negative: 0 means no limit", o.MaxBytes)
	}
	if o.Profile != nil {
		if _, err := store.ParseProfile(o.Profile); err != nil {
			return err
		}
	}
	for _, address := range o.Monitors {
		if err := daemon.CheckAddress("-monitors", address); err != nil {
			return err
		}
	}
	if err := o.Options.Validate("node"); err != nil {
		return err
	}
	return o.checkVirtual()
}

// checkVirtual returns an error for a virtual address that cannot be right on any machine.
func (o Options) checkVirtual() error {
	if o.VirtualAddress == "" {
		return nil
	}
	a, err := vip.Parse(o.VirtualAddress)
	if err != nil {
		return err
	}
	for _, address := range append([]string{o.Listen, o.Address()}, o.Monitors...) {
		host, _, _ := net.SplitHostPort(address)
		if ip, _ := netip.ParseAddr(host); ip.Unmap() == a.IP {
			return fmt.Errorf("-virtual-address %s is also in -listen, -advertise or -monitors: those need addresses that stay on their machines, so choose a free one", a.IP)
		}
	}
	if o.SecretFile == "" && !o.Insecure {
		return fmt.Errorf("-virtual-address %s would accept requests from any machine without encryption: add -secret-file, or allow it with -insecure", a.IP)
	}
	return nil
}
