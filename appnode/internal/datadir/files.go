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
	"understudy.example/pkg/transport/wire"
)

const monitorsName = "monitors.json"

const usersName = "users.json"

const levelName = "level.json"

const memoryName = "memory.json"

const vipName = "virtual-address.json"

// monitorsFile is the content of monitors.json.
type monitorsFile struct {
	fileHeader
	Monitors []string `json:"monitors"`
}

// Monitors reads the addresses that [Dir.SetMonitors] stored last. It returns nil if there are none.
func (d *Dir) Monitors() ([]string, error) {
	var f monitorsFile
	if err := d.readOptional(monitorsName, &f); err != nil {
		return nil, err
	}
	return f.Monitors, nil
}

// SetMonitors stores the addresses of the monitors, so that the node finds them after a
// restart. It must not be called concurrently.
func (d *Dir) SetMonitors(addresses []string) error {
	return d.writeJSON(monitorsName, &monitorsFile{Monitors: addresses})
}

// usersFile is the content of users.json.
type usersFile struct {
	fileHeader
	Users protocol.Users `json:"users"`
}

// Users reads the list that [Dir.SetUsers] stored last. It returns the zero value if there is none.
func (d *Dir) Users() (protocol.Users, error) {
	var f usersFile
	if err := d.readOptional(usersName, &f); err != nil {
		return protocol.Users{}, err
	}
	return f.Users, nil
}

// SetUsers stores the list of users. It must not be called concurrently.
func (d *Dir) SetUsers(users protocol.Users) error {
	return d.writeJSON(usersName, &usersFile{Users: users})
}

// levelFile is the content of level.json.
type levelFile struct {
	fileHeader
	FeatureLevel protocol.FeatureLevel `json:"level"`
}

// FeatureLevel reads the feature level that [Dir.SetFeatureLevel] stored last. It returns 0 if there is none.
func (d *Dir) FeatureLevel() (protocol.FeatureLevel, error) {
	var f levelFile
	if err := d.readOptional(levelName, &f); err != nil {
		return 0, err
	}
	return f.FeatureLevel, nil
}

// SetFeatureLevel stores the cluster's feature level. It must not be called concurrently.
func (d *Dir) SetFeatureLevel(level protocol.FeatureLevel) error {
	return d.writeJSON(levelName, &levelFile{FeatureLevel: level})
}

// memoryFile is the content of memory.json.
type memoryFile struct {
	fileHeader
	Nodes map[protocol.UUID]wire.MemoryLimits `json:"nodes"`
}

// MemoryLimits reads what [Dir.SetMemoryLimits] stored last. It returns nil if there is nothing.
func (d *Dir) MemoryLimits() (map[protocol.UUID]wire.MemoryLimits, error) {
	var f memoryFile
	if err := d.readOptional(memoryName, &f); err != nil {
		return nil, err
	}
	return f.Nodes, nil
}

// SetMemoryLimits stores the limits of other nodes. It must not be called concurrently.
func (d *Dir) SetMemoryLimits(nodes map[protocol.UUID]wire.MemoryLimits) error {
	return d.writeJSON(memoryName, &memoryFile{Nodes: nodes})
}

// vipFile is the content of virtual-address.json.
type vipFile struct {
	fileHeader
	Address string `json:"address"`
}

// VIP reads the address that [Dir.SetVIP] stored last. It returns "" if there is none.
func (d *Dir) VIP() (string, error) {
	var f vipFile
	if err := d.readOptional(vipName, &f); err != nil {
		return "", err
	}
	return f.Address, nil
}

// SetVIP stores that no other machine was found to use a virtual address, so that the next
// start need not check it again. It must not be called concurrently.
func (d *Dir) SetVIP(address string) error {
	return d.writeJSON(vipName, &vipFile{Address: address})
}

// checkFormats returns an error if any small file has a newer format. It runs before any of them is written, so an
// older program leaves such a directory as it is. Other errors are left to the code that reads each file. It
// also records the content of each valid file for [Dir.Scrub].
func (d *Dir) checkFormats() error {
	for _, name := range []string{
		identityName, acceptedName, monitorsName, usersName, generationName, secondGenerationName, levelName, memoryName,
		vipName,
	} {
		path := filepath.Join(d.dir, name)
		b, err := disk.ReadFile(d.fs, op, path)
		if err == nil {
			err = decode(b, new(fileHeader))
		}
		if errors.As(err, new(formatError)) {
			return fmt.Errorf("read %s: %w", name, err)
		}
		if f := d.scrubbed[path]; f != nil && err == nil {
			f.content.Store(&b)
		}
	}
	return nil
}

// readOptional reads the small file name into v. If the file does not exist, v stays unchanged. After an error, v
// may be filled in part.
func (d *Dir) readOptional(name string, v jsonFile) error {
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

// writeJSON replaces the small file name by the encoding of v.
func (d *Dir) writeJSON(name string, v jsonFile) error {
	b, err := encode(v)
	if err == nil {
		err = d.writeFile(filepath.Join(d.dir, name), b)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", name, err)
	}
	return nil
}

// writeFile calls replaceFile, and records the new content for [Dir.Scrub].
func (d *Dir) writeFile(name string, b []byte) error {
	f := d.scrubbed[name]
	if f == nil {
		return d.replaceFile(name, b)
	}
	f.lock <- struct{}{}
	defer func() { <-f.lock }()
	if err := d.replaceFile(name, b); err != nil {
		return err
	}
	f.content.Store(&b)
	return nil
}

// replaceFile replaces the file at the path name atomically and durably. It uses the reserve if the disk is full.
//
// If the data directory was deleted or replaced, it writes nothing: no start would read the file, and the path may
// belong to another directory now. It still returns nil. An error would stop a replica whose data is now only in
// memory, and that may be the last copy. [Dir.CheckPath] reports the condition instead.
func (d *Dir) replaceFile(name string, b []byte) error {
	if disk.CheckPath(d.fs, op, filepath.Join(d.dir, lockName), d.lockInfo) != nil {
		return nil
	}
	return d.reserve.Do(func() error { return disk.WriteFile(d.fs, op, name, b) })
}

// makeDir creates a directory, using the reserve if the disk is full.
func (d *Dir) makeDir(name string) error {
	return d.reserve.Do(func() error { return disk.MakeDir(d.fs, op, name) })
}

// removeAll removes a directory with everything in it.
func (d *Dir) removeAll(dir string) error {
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

// fileHeader is embedded in the content of every JSON file of the directory. Without its checksum, a flipped bit
// could change a uuid or an epoch unnoticed.
type fileHeader struct {
	Format   uint32 `json:"format"`
	Checksum string `json:"checksum"` // CRC-32C of the file as compact JSON, with this field empty
}

func (f *fileHeader) header() *fileHeader { return f }

// jsonFile is a pointer to a struct that embeds fileHeader.
type jsonFile interface{ header() *fileHeader }

var errCorrupt = errors.New("file is corrupt: checksum mismatch")

// formatError is the error for a file of a newer format. Its value is that format.
type formatError uint32

func (e formatError) Error() string {
	return fmt.Sprintf("unsupported format %d (this binary reads format %d): use the version that wrote it",
		uint32(e), format)
}

// encode fills in the header of v, and returns v as indented JSON.
func encode(v jsonFile) ([]byte, error) {
	*v.header() = fileHeader{Format: format}
	b, err := json.Marshal(v)
	if err != nil {
		return nil, fmt.Errorf("encode JSON: %w", err)
	}
	v.header().Checksum = checksum(b)
	b, err = json.MarshalIndent(v, "", "  ")
	return append(b, '\n'), err
}

// decode verifies the format and the checksum of the file b, and decodes it into v. It ignores fields that a later
// version has added. The checksum covers those fields too, so it is computed from the file's text and not from v.
func decode(b []byte, v jsonFile) error {
	var header fileHeader
	var text bytes.Buffer
	if err := cmp.Or(json.Compact(&text, b), json.Unmarshal(b, &header)); err != nil {
		return fmt.Errorf("invalid JSON: %w", err)
	}
	summed := bytes.Replace(text.Bytes(), []byte(`"checksum":"`+header.Checksum+`"`), []byte(`"checksum":""`), 1)
	// A flipped bit can make the format look newer. So the checksum is computed with this program's format in its
	// place. If it then matches, a different number is damage and not a newer version.
	storedFormat := fmt.Appendf(nil, `"format":%d`, header.Format)
	ourFormat := fmt.Appendf(nil, `"format":%d`, format)
	summed = bytes.Replace(summed, storedFormat, ourFormat, 1)
	matches := checksum(summed) == header.Checksum
	switch {
	case header.Format > format && !matches:
		return formatError(header.Format)
	case header.Format != format || !matches:
		return errCorrupt
	}
	if err := json.Unmarshal(b, v); err != nil {
		return fmt.Errorf("invalid JSON: %w", err)
	}
	return nil
}

// checksum returns the CRC-32C of b as eight hexadecimal digits.
func checksum(b []byte) string {
	return fmt.Sprintf("%08x", crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
}
