// Package datadir manages a node's data directory: its lock, its identity, and the small files that must survive a
// restart. [Open] returns a [Dir], which has all operations.
//
//	identity.json          cluster, uuid, boot count, maps with data here, dropped maps
//	accepted.json          the accepted epoch of each map
//	monitors.json          addresses of the monitors
//	users.json             users with their rights, and the SHA-256 of their passwords
//	stamp.json             the newest stamp of the monitors' registry
//	stamp-2.json           the same; the two files take turns
//	level.json             the cluster's feature level, if it is above 0
//	memory.json            the limits of the other nodes, if they differ from this node's
//	virtual-address.json   the virtual address that was found to be free
//	lock                   locked while a process uses the directory
//	reserve                disk space for necessary writes when the disk is full
//	maps/ID/               the journal of a map, which package journal manages
//	maps/ID.failed         why the data of a map must not be used
//	aside/                 damaged and replaced data, kept for the operator
//
// Read datadir.go first, for the identity. maps.go has what is stored about each map, stamp.go the stamp, and
// files.go the other small files and their common format. scrub.go verifies and rewrites them.
//
// For package disk, the operation name of every file access is "datadir", except for the reserve, the stamp and
// scrubbing.
package datadir

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"sync"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const (
	op             = "datadir"
	format         = 1
	identityName   = "identity.json"
	lockName       = "lock"
	reserveName    = "reserve"
	reserveBytes   = 1 << 20
	quarantineName = "aside"
)

// ErrOtherCluster means that the data directory belongs to another cluster.
var ErrOtherCluster = errors.New("data directory belongs to another cluster")

// identity is the content of identity.json. It says which replicas this directory holds.
//
// The monitors know a replica by the uuid of its directory, and not by the node's name or address. A uuid in the
// in-sync set is a promise that this directory has every acknowledged write. A node that restarts on an empty disk
// has the same name, but it gets a new uuid, and so cannot be promoted in place of the old replica.
//
// The invariant is that a uuid never outlives its data unnoticed, and data never gets a new uuid. The obvious
// start, which creates whatever is missing, would break both halves:
//
//   - If identity.json is damaged, or is missing beside other data, Open fails. A new uuid would present old data
//     as a new replica.
//   - Maps lists each map whose data was created here. If that data is missing later, it counts as lost. It would
//     otherwise pass for an empty replica that is in sync.
//   - Boots is raised durably at each Open, so a restarted primary does not continue its old epoch. Copies of one
//     directory have the same uuid and count, so a boot also has a random nonce, which is not stored.
//   - Cluster cannot change once there is data, so one cluster's data is never offered to another.
//
// The file is replaced as a whole, under Dir.writeLock. After Open, the copy in memory changes only when the new
// file is durable. Its map and slice are replaced and never modified, because callers keep them. See sections 3 and
// 7 of pkg/protocol/DESIGN.md.
type identity struct {
	fileHeader
	Cluster      string        `json:"cluster,omitempty"`
	UUID         protocol.UUID `json:"uuid"`
	Incarnations uint64        `json:"boots"`
	// Maps has the names of the maps whose data was created here.
	Maps map[protocol.MapID]string `json:"maps,omitempty"`
	// Dropped lists the dropped maps, newest last, so that a rebuilt registry does not adopt them again.
	Dropped []protocol.MapID `json:"dropped,omitempty"`
}

// Dir is an open and locked data directory. It is safe for concurrent use, except where a method says otherwise.
// Queries of the identity and of the maps are answered from memory, and never wait for the disk.
type Dir struct {
	// These fields do not change after Open.
	fs       disk.FS
	dir      string
	lock     io.Closer   // releases the lock on the file "lock"
	lockInfo fs.FileInfo // describes that file, to notice when the directory is replaced
	reserve  *disk.Reserve
	random   io.Reader
	nonce    string                   // the random part of this boot
	scrubbed map[string]*scrubbedFile // by path

	// writeLock is held while identity.json, accepted.json or the files under maps/ change. It is acquired before
	// mu. It is a channel, because tests stall the disk in virtual time, which does not advance while a goroutine
	// waits for a mutex.
	writeLock chan struct{}
	// pendingMarkers lists the failed maps whose marks must be stored before accepted.json is next written. writeLock
	// guards it.
	pendingMarkers []protocol.MapID

	// mu guards the fields below, and is never held during I/O. A change of the first three also needs writeLock,
	// so its holder may read them without mu.
	mu       sync.Mutex
	identity identity
	accepted map[protocol.MapID]protocol.Epoch // the content of accepted.json
	failed   map[protocol.MapID]string         // the reason for each map that is marked as failed
	// Callers enter their changes here before they wait for writeLock. One write of a file then stores the changes
	// of all waiting callers.
	pendingEpochs map[protocol.MapID]protocol.Epoch // the next content of accepted.json
	pendingNames  map[protocol.MapID]string         // maps to add to identity.Maps
}

// Open opens and locks the data directory dir, and creates it if it is new. It durably counts one more boot. random
// provides the uuid of a new directory, and the random part of the boot.
//
// If another process uses the directory, the error wraps disk.ErrLocked. If identity.json is damaged, or is missing
// beside other data, Open fails and creates no new identity.
func Open(fsys disk.FS, dir string, random io.Reader) (*Dir, error) {
	if err := disk.MakeDir(fsys, op, dir); err != nil {
		return nil, fmt.Errorf("create data directory: %w", err)
	}
	lock, err := fsys.Lock(op, filepath.Join(dir, lockName))
	if errors.Is(err, disk.ErrLocked) {
		return nil, fmt.Errorf("data directory %s: %w: stop that process or use a separate directory for this node",
			dir, err)
	}
	if err != nil {
		return nil, fmt.Errorf("data directory %s: %w", dir, err)
	}
	d := &Dir{fs: fsys, dir: dir, lock: lock, random: random, writeLock: make(chan struct{}, 1)}
	d.scrubbed = map[string]*scrubbedFile{}
	for _, name := range scrubbedNames {
		d.scrubbed[filepath.Join(dir, name)] = &scrubbedFile{lock: make(chan struct{}, 1)}
	}
	if err := d.load(); err != nil {
		return nil, errors.Join(fmt.Errorf("data directory %s: %w", dir, err), lock.Close())
	}
	return d, nil
}

// load reads the locked directory, counts the boot, and finishes interrupted drops. The Dir is not shared yet, so
// load uses its fields without locks.
func (d *Dir) load() (err error) {
	if d.lockInfo, err = d.fs.Stat(op, filepath.Join(d.dir, lockName)); err != nil {
		return err
	}
	if err := d.checkRelease(); err != nil {
		return err
	}
	if err := d.checkFormats(); err != nil {
		return err
	}
	if d.reserve, err = disk.OpenReserve(d.fs, filepath.Join(d.dir, reserveName), reserveBytes); err != nil {
		return err
	}
	if err := d.readIdentity(); err != nil {
		return err
	}
	d.identity.Incarnations++
	if err := d.writeIdentity(d.identity); err != nil {
		return err
	}
	nonce, err := d.randomHex(4)
	if err != nil {
		return err
	}
	d.nonce = nonce
	if err := d.loadMaps(); err != nil {
		return err
	}
	if err := d.finishDrops(); err != nil {
		return err
	}
	if err := d.reserve.Fill(); !disk.IsFull(err) {
		return err
	}
	return nil // the node must start on a full disk, even with an incomplete reserve
}

// readIdentity sets d.identity from identity.json, or to a new identity if there is no such file.
func (d *Dir) readIdentity() error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, identityName))
	if errors.Is(err, fs.ErrNotExist) {
		return d.newIdentity()
	}
	if err == nil {
		err = decode(b, &d.identity)
	} else if !disk.IsCorrupt(err) {
		return err
	}
	if err != nil {
		return fmt.Errorf("%s: %w: restore it, or start the node on an empty directory", identityName, err)
	}
	return nil
}

// newIdentity sets d.identity to a new one with a random uuid. It refuses a directory that shows signs of earlier
// use.
func (d *Dir) newIdentity() error {
	names, err := d.fs.ReadDir(op, d.dir)
	if err != nil {
		return err
	}
	for _, n := range names {
		if n.Name() == mapsName || n.Name() == acceptedName || n.Name() == quarantineName {
			return fmt.Errorf("%s is missing, but the directory contains %s: "+
				"restore it, or start the node on an empty directory", identityName, n.Name())
		}
	}
	uuid, err := d.randomHex(16)
	d.identity = identity{UUID: protocol.UUID(uuid)}
	return err
}

// randomHex returns n random bytes as hexadecimal digits.
func (d *Dir) randomHex(n int) (string, error) {
	b := make([]byte, n)
	if _, err := io.ReadFull(d.random, b); err != nil {
		return "", fmt.Errorf("read random bytes: %w", err)
	}
	return hex.EncodeToString(b), nil
}

// UUID returns the directory's uuid, which names its replicas. It never changes.
func (d *Dir) UUID() protocol.UUID {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.UUID
}

// Incarnation returns the identifier of this start of the node.
func (d *Dir) Incarnation() protocol.Incarnation {
	d.mu.Lock()
	defer d.mu.Unlock()
	return protocol.Incarnation{Count: d.identity.Incarnations, Nonce: d.nonce}
}

// Cluster returns the id of the directory's cluster, or "" before it has joined one.
func (d *Dir) Cluster() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Cluster
}

// SetCluster durably stores the cluster's id. If the directory belongs to another cluster and has the data of a
// map, the error wraps ErrOtherCluster.
func (d *Dir) SetCluster(id string) error {
	defer d.lockWrites()()
	switch stored := d.identity.Cluster; {
	case stored == id:
		return nil
	case stored != "" && len(d.identity.Maps) > 0:
		return fmt.Errorf("%w: %s, expected %s", ErrOtherCluster, d.identity.Cluster, id)
	}
	next := d.identity
	next.Cluster = id
	return d.replaceIdentity(next)
}

// replaceIdentity writes a new identity, and uses it once it is durable. The caller holds writeLock.
func (d *Dir) replaceIdentity(next identity) error {
	if err := d.writeIdentity(next); err != nil {
		return err
	}
	d.mu.Lock()
	d.identity = next
	d.mu.Unlock()
	return nil
}

func (d *Dir) writeIdentity(i identity) error {
	b, err := encode(&i)
	if err != nil {
		return fmt.Errorf("encode %s: %w", identityName, err)
	}
	return d.writeFile(filepath.Join(d.dir, identityName), b)
}

// lockWrites acquires writeLock, and returns the function that releases it.
func (d *Dir) lockWrites() (unlock func()) {
	d.writeLock <- struct{}{}
	return func() { <-d.writeLock }
}

// Reserve returns the disk space that is kept for necessary writes on a full disk.
func (d *Dir) Reserve() *disk.Reserve { return d.reserve }

// LockFile returns the path of a file that exists as long as the directory is open, and whose contents do not matter.
func (d *Dir) LockFile() string { return filepath.Join(d.dir, lockName) }

// CheckPath returns an error that wraps disk.ErrGone if the directory was deleted, renamed or replaced since Open,
// or if its identity was deleted. The next start would not find the data.
func (d *Dir) CheckPath() error {
	if err := disk.CheckPath(d.fs, op, filepath.Join(d.dir, lockName), d.lockInfo); err != nil {
		return err
	}
	name := filepath.Join(d.dir, identityName)
	if _, err := d.fs.Stat(op, name); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %w", name, disk.ErrGone)
	}
	return nil
}

// Close releases the directory's lock.
func (d *Dir) Close() error { return d.lock.Close() }
