package datadir

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
)

const monitorsName = "monitors.json"

const usersName = "users.json"

const stampName = "stamp.json"

const virtualName = "virtual-address.json"

// monitorsFile is the contents of monitors.json.
type monitorsFile struct {
	seal
	Monitors []string `json:"monitors"`
}

// Monitors returns the addresses that [Dir.SetMonitors] stored last, if any.
func (d *Dir) Monitors() ([]string, error) {
	var f monitorsFile
	if err := d.readIfAny(monitorsName, &f); err != nil {
		return nil, err // a part of it may have been read
	}
	return f.Monitors, nil
}

// SetMonitors stores the addresses of the monitors, so that the node finds them after a
// restart. It must not be called concurrently.
func (d *Dir) SetMonitors(addresses []string) error {
	return d.replace(monitorsName, &monitorsFile{Monitors: addresses})
}

// usersFile is the contents of users.json.
type usersFile struct {
	seal
	Users protocol.Users `json:"users"`
}

// Users returns the list that [Dir.SetUsers] stored last, if any.
func (d *Dir) Users() (protocol.Users, error) {
	var f usersFile
	if err := d.readIfAny(usersName, &f); err != nil {
		return protocol.Users{}, err // a part of it may have been read
	}
	return f.Users, nil
}

// SetUsers stores the list of users. It must not be called concurrently.
func (d *Dir) SetUsers(users protocol.Users) error {
	return d.replace(usersName, &usersFile{Users: users})
}

// stampFile is the contents of stamp.json.
type stampFile struct {
	seal
	Stamp protocol.Stamp `json:"stamp"`
}

// Stamp returns the stamp that [Dir.SetStamp] stored last, if any.
func (d *Dir) Stamp() (protocol.Stamp, error) {
	var f stampFile
	if err := d.readIfAny(stampName, &f); err != nil {
		return protocol.Stamp{}, err // a part of it may have been read
	}
	return f.Stamp, nil
}

// SetStamp stores the newest stamp of the registry. It must not be called concurrently.
func (d *Dir) SetStamp(s protocol.Stamp) error {
	return d.replace(stampName, &stampFile{Stamp: s})
}

// virtualFile is the contents of virtual-address.json.
type virtualFile struct {
	seal
	Address string `json:"address"`
}

// VirtualAddress returns the address that [Dir.SetVirtualAddress] stored last, if any.
func (d *Dir) VirtualAddress() (string, error) {
	var f virtualFile
	if err := d.readIfAny(virtualName, &f); err != nil {
		return "", err // a part of it may have been read
	}
	return f.Address, nil
}

// SetVirtualAddress stores that no stranger was found to use an address. It must not be called
// concurrently.
func (d *Dir) SetVirtualAddress(address string) error {
	return d.replace(virtualName, &virtualFile{Address: address})
}

// checkFormats refuses a directory with a small file of a newer format, before anything is written.
// Other errors are left to the reader of each file.
func (d *Dir) checkFormats() error {
	for _, name := range []string{identityName, acceptedName, monitorsName, usersName, stampName, virtualName} {
		err := d.readIfAny(name, new(seal))
		if errors.As(err, new(formatError)) {
			return err
		}
	}
	return nil
}

// readIfAny reads a small file into v, which stays empty if there is none.
func (d *files) readIfAny(name string, v sealed) error {
	b, err := disk.ReadFile(d.fs, op, filepath.Join(d.dir, name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = decode(b, v)
	}
	if err != nil {
		return fmt.Errorf("read %s: %w", name, err)
	}
	return nil
}

// replace writes v in place of a small file.
func (d *files) replace(name string, v sealed) error {
	b, err := encode(v)
	if err == nil {
		err = d.write(filepath.Join(d.dir, name), b)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// write replaces a small file, using the reserve if the disk is full. If the directory is gone, it
// writes nothing: no start will read it, and another directory may have taken the place. That is no
// error. Otherwise a replica whose data is only in memory would end, and maybe the last copy with it.
func (d *files) write(name string, b []byte) error {
	if disk.CheckPlace(d.fs, op, filepath.Join(d.dir, lockName), d.locked) != nil {
		return nil
	}
	return d.reserve.Do(func() error { return disk.WriteFile(d.fs, op, name, b) })
}

// makeDir creates a directory, using the reserve if the disk is full.
func (d *files) makeDir(name string) error {
	return d.reserve.Do(func() error { return disk.MakeDir(d.fs, op, name) })
}

// removeAll removes a directory with everything in it.
func (d *files) removeAll(dir string) error {
	names, err := d.fs.ReadDir(op, dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, n := range names {
		remove := func(name string) error { return d.fs.Remove(op, name) }
		if n.IsDir() {
			remove = d.removeAll
		}
		if err := remove(filepath.Join(dir, n.Name())); err != nil {
			return err
		}
	}
	return d.fs.Remove(op, dir)
}

// seal holds the format and the checksum that all JSON files of the directory have.
// Without a checksum, a flipped bit could change a uuid or an epoch unnoticed.
type seal struct {
	Format   uint32 `json:"format"`
	Checksum string `json:"checksum"` // CRC-32C of the file's compact JSON with this empty
}

func (s *seal) self() *seal { return s }

type sealed interface{ self() *seal }

var errDamaged = errors.New("it is damaged: its checksum is wrong")

// formatError means that a file has a version that this program cannot read.
type formatError uint32

func (e formatError) Error() string {
	return fmt.Sprintf("it is of format %d, and this program reads format %d: use the program that wrote it", uint32(e), format)
}

func encode(v sealed) ([]byte, error) {
	*v.self() = seal{Format: format}
	b, err := json.Marshal(v)
	if err != nil {
		return nil, fmt.Errorf("encode JSON: %w", err)
	}
	v.self().Checksum = checksum(b)
	b, err = json.MarshalIndent(v, "", "  ")
	return append(b, '\n'), err
}

// decode ignores fields that a later version has added. So it computes the checksum from the file's
// text: v lacks these fields.
func decode(b []byte, v sealed) error {
	var s seal
	var text bytes.Buffer
	if err := cmp.Or(json.Compact(&text, b), json.Unmarshal(b, &s)); err != nil {
		return fmt.Errorf("it cannot be read: %w", err)
	}
	summed := bytes.Replace(text.Bytes(), []byte(`"checksum":"`+s.Checksum+`"`), []byte(`"checksum":""`), 1)
	// If the checksum is right for this program's format, the number is damaged.
	asOwn := bytes.Replace(summed, fmt.Appendf(nil, `"format":%d`, s.Format), fmt.Appendf(nil, `"format":%d`, format), 1)
	switch own := checksum(asOwn) == s.Checksum; {
	case s.Format > format && !own:
		return formatError(s.Format)
	case s.Format != format || !own:
		return errDamaged
	}
	if err := json.Unmarshal(b, v); err != nil {
		return fmt.Errorf("it cannot be read: %w", err)
	}
	return nil
}

func checksum(b []byte) string {
	return fmt.Sprintf("%08x", crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
}
