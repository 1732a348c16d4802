package consensus

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// format is the version of commands and snapshots on disk.
const format = 1

// A log entry is one byte of format, the CRC-32C of the rest, and the command as JSON. The
// log's file has no checksums of its own, and a flipped bit may leave valid JSON with another
// meaning.
const entryHeader = 1 + 4

// maxCommand bounds a command as JSON, in bytes. Raft sends each in one message, within a time that
// does not grow with it.
const maxCommand = 4 << 20

func encodeCommand(c registry.Command) ([]byte, error) {
	body, err := json.Marshal(c)
	if err != nil {
		return nil, fmt.Errorf("encode command: %w", err)
	}
	if len(body) > maxCommand {
		return nil, fmt.Errorf("the command has %d bytes, and at most %d are possible", len(body), maxCommand)
	}
	out := make([]byte, 0, entryHeader+len(body))
	out = append(out, format)
	out = binary.BigEndian.AppendUint32(out, checksum(body))
	return append(out, body...), nil
}

func decodeCommand(data []byte, by protocol.Program) (c registry.Command, err error) {
	if len(data) < entryHeader {
		return c, fmt.Errorf("the command has %d bytes and needs at least %d", len(data), entryHeader)
	}
	if data[0] != format {
		return c, otherFormat("the command", int(data[0]))
	}
	body := data[entryHeader:]
	if checksum(body) != binary.BigEndian.Uint32(data[1:]) {
		return c, errors.New("the command's checksum does not match: the disk or the file is damaged")
	}
	if err := decodeAll("the command", body, &c); err != nil {
		return c, err
	}
	if err := by.CheckLevel("this monitor", c.RaiseLevel); err != nil {
		return c, err
	}
	return c, nil
}

func checksum(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

// snapshotFile is a snapshot on disk; Raft's snapshot store adds the checksum.
type snapshotFile struct {
	Format   int                `json:"format"`
	Registry *registry.Registry `json:"registry"`
}

func encodeSnapshot(w io.Writer, state registry.Registry) error {
	return json.NewEncoder(w).Encode(snapshotFile{Format: format, Registry: &state})
}

func decodeSnapshot(r io.Reader, by protocol.Program) (registry.Registry, error) {
	data, err := io.ReadAll(r)
	if err != nil {
		return registry.Registry{}, fmt.Errorf("read the registry snapshot: %w", err)
	}
	if err := checkFormat("the registry snapshot", data); err != nil {
		return registry.Registry{}, err
	}
	var f snapshotFile
	if err := decodeAll("the registry snapshot", data, &f); err != nil {
		return registry.Registry{}, err
	}
	if f.Format != format || f.Registry == nil {
		return registry.Registry{}, fmt.Errorf("the registry snapshot is not valid: it must hold a registry of format %d", format)
	}
	if err := by.CheckLevel("this monitor", f.Registry.Level); err != nil {
		return registry.Registry{}, err
	}
	return *f.Registry, nil
}

// decodeAll refuses fields that this program does not know. A monitor that ignored one would reach
// another state than the others, and leave the field out of its next snapshot.
func decodeAll(what string, data []byte, v any) error {
	if !json.Valid(data) {
		return fmt.Errorf("%s is not valid JSON", what)
	}
	dec := json.NewDecoder(bytes.NewReader(data))
	dec.DisallowUnknownFields()
	if err := dec.Decode(v); err != nil {
		return problem.Errorf(problem.UnsupportedVersion, "%s is of a newer version (%v): install the version that wrote it", what, err)
	}
	return nil
}

// checkFormat refuses JSON that names another format, whatever its other fields are.
func checkFormat(what string, data []byte) error {
	head := struct {
		Format int `json:"format"`
	}{format}
	if json.Unmarshal(data, &head) == nil && head.Format != format {
		return otherFormat(what, head.Format)
	}
	return nil
}

func otherFormat(what string, has int) error {
	return problem.Errorf(problem.UnsupportedVersion, "%s has format %d, and this release reads format %d: install the version that wrote it", what, has, format)
}
