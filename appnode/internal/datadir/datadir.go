// Package datadir manages a node's data directory: its lock, its identity, and the
// small files that must survive a restart.
//
//	identity.json   cluster, uuid, boot count, maps; replaced as a whole
//	accepted.json   the accepted epoch of each map
//	monitors.json   addresses of the monitors
//	users.json      users with their rights, and the SHA-256 of their passwords
//	stamp.json      the newest stamp of the monitors' registry
//	lock            locked while a process uses the directory
//	reserve         disk space for the small files here when the disk is full
//	maps/ID/        the journal of a map
//	maps/ID.failed  why the data of a map must not be used
//	aside/          damaged and replaced data; never removed, for the operator
//
// The operation name of every file access is "datadir", except for the reserve, which
// has the name that package disk gives it.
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
	op           = "datadir"
	format       = 1
	identityName = "identity.json"
	lockName     = "lock"
	reserveName  = "reserve"
	reserveBytes = 1 << 20
	asideName    = "aside"
)

// ErrOtherCluster means that the data directory belongs to another cluster.
var ErrOtherCluster = errors.New("the data directory belongs to another cluster")

// identity is the contents of identity.json.
type identity struct {
	seal
	Cluster string        `json:"cluster,omitempty"`
	UUID    protocol.UUID `json:"uuid"`
	Boots   uint64        `json:"boots"`
	// Maps has the names of the maps whose data was created here.
	Maps map[protocol.MapID]string `json:"maps,omitempty"`
	// Dropped lists dropped maps, newest last. No adoption may bring them back.
	Dropped []protocol.MapID `json:"dropped,omitempty"`
}

// Dir is an open data directory. It is safe for concurrent use.
type Dir struct {
	files
	random io.Reader
	nonce  string

	// turn is held while files change. It is a channel and not a mutex, because it is
	// held during disk operations, which may block.
	turn chan struct{}

	mu       sync.Mutex // guards the fields below; never held during I/O. Only the holder of turn changes them
	identity identity
	accepted map[protocol.MapID]protocol.Epoch // on the disk; replaced, never changed
	wanted   map[protocol.MapID]protocol.Epoch // to be on the disk after the next write
	failed   map[protocol.MapID]string
	named    map[protocol.MapID]string // maps for the next write of the identity
}

// files reads and writes the locked directory, also on a full disk. It keeps nothing of what is in
// the files, and does not change after Open, so it needs no mutex.
type files struct {
	fs      disk.FS
	dir     string
	lock    io.Closer
	locked  fs.FileInfo // of the file lock
	reserve *disk.Reserve
}

// Open opens and locks the data directory dir, and creates what is missing. It counts
// one more boot, durably. random provides the uuid of a new directory, and the random
// part of the boot. If another process uses the directory, the error is disk.ErrLocked.
// If identity.json is damaged, Open fails and does not create a new identity.
func Open(fsys disk.FS, dir string, random io.Reader) (*Dir, error) {
	if err := disk.MakeDir(fsys, op, dir); err != nil {
		return nil, fmt.Errorf("make data directory: %w", err)
	}
	lock, err := fsys.Lock(op, filepath.Join(dir, lockName))
	if errors.Is(err, disk.ErrLocked) {
		return nil, fmt.Errorf("data directory %s: %w: stop that process or give this node a directory of its own", dir, err)
	}
	if err != nil {
		return nil, fmt.Errorf("data directory %s: %w", dir, err)
	}
	d := &Dir{files: files{fs: fsys, dir: dir, lock: lock}, random: random, turn: make(chan struct{}, 1)}
	if err := d.start(); err != nil {
		return nil, errors.Join(fmt.Errorf("data directory %s: %w", dir, err), lock.Close())
	}
	return d, nil
}

func (d *Dir) start() (err error) {
	if d.locked, err = d.fs.Stat(op, filepath.Join(d.dir, lockName)); err != nil {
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
	d.identity.Boots++
	if err := d.writeIdentity(d.identity); err != nil {
		return err
	}
	nonce, err := d.hex(4)
	if err != nil {
		return err
	}
	d.nonce = nonce
	if err := d.loadMaps(); err != nil {
		return err
	}
	if err := d.dropLeft(); err != nil {
		return err
	}
	if err := d.reserve.Fill(); !disk.IsFull(err) {
		return err
	}
	return nil // the disk is full: the present size must do
}

func (d *Dir) readIdentity() error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, identityName))
	if errors.Is(err, fs.ErrNotExist) {
		return d.makeIdentity()
	}
	if err != nil {
		return err
	}
	if err := decode(b, &d.identity); err != nil {
		return fmt.Errorf("%s: %w: restore it, or start the node on an empty directory", identityName, err)
	}
	return nil
}

func (d *Dir) makeIdentity() error {
	names, err := d.fs.ReadDir(op, d.dir)
	if err != nil {
		return err
	}
	for _, n := range names {
		if n.Name() == mapsName || n.Name() == acceptedName || n.Name() == asideName {
			return fmt.Errorf("%s is missing, and %s shows that there was one: restore it, or start the node on an empty directory", identityName, n.Name())
		}
	}
	uuid, err := d.hex(16)
	d.identity = identity{UUID: protocol.UUID(uuid)}
	return err
}

// hex returns n random bytes as hexadecimal digits.
func (d *Dir) hex(n int) (string, error) {
	b := make([]byte, n)
	if _, err := io.ReadFull(d.random, b); err != nil {
		return "", fmt.Errorf("read random bytes: %w", err)
	}
	return hex.EncodeToString(b), nil
}

// UUID returns the uuid of the replica in this directory.
func (d *Dir) UUID() protocol.UUID {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.UUID
}

// Boot returns this start of the node.
func (d *Dir) Boot() protocol.Boot {
	d.mu.Lock()
	defer d.mu.Unlock()
	return protocol.Boot{Count: d.identity.Boots, Nonce: d.nonce}
}

// Cluster returns the id of the directory's cluster, or "" before it has joined one.
func (d *Dir) Cluster() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.identity.Cluster
}

// SetCluster stores the cluster's id, durably. It cannot be changed once there is data: if
// the directory belongs to another cluster, the error wraps ErrOtherCluster.
func (d *Dir) SetCluster(id string) error {
	defer d.take()()
	switch has := d.identity.Cluster; {
	case has == id:
		return nil
	case has != "" && len(d.identity.Maps) > 0:
		return fmt.Errorf("%w: to %s, not to %s", ErrOtherCluster, d.identity.Cluster, id)
	}
	next := d.identity
	next.Cluster = id
	return d.replaceIdentity(next)
}

// replaceIdentity writes a new identity, and uses it after it is durable. The caller
// holds turn.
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
	return d.write(filepath.Join(d.dir, identityName), b)
}

// take acquires turn, and returns the function that releases it.
func (d *Dir) take() func() {
	d.turn <- struct{}{}
	return func() { <-d.turn }
}

// Reserve returns the disk space that is kept for necessary writes on a full disk.
func (d *files) Reserve() *disk.Reserve { return d.reserve }

// CheckPlace returns an error that wraps disk.ErrGone if this is no longer the directory that was
// opened, or its identity was deleted. The next start would begin without the data.
func (d *files) CheckPlace() error {
	if err := disk.CheckPlace(d.fs, op, filepath.Join(d.dir, lockName), d.locked); err != nil {
		return err
	}
	name := filepath.Join(d.dir, identityName)
	if _, err := d.fs.Stat(op, name); errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %w", name, disk.ErrGone)
	}
	return nil
}

// Close releases the directory's lock.
func (d *files) Close() error { return d.lock.Close() }
