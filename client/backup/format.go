package backup

import (
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"slices"
	"time"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// A backup is a text with one JSON object on each line, so that tools such as jq can read it. These constants are the
// values of each line's field "type". The lines have this order:
//
//	understudy-backup   the [header]: format, names of the maps, settings and users
//	sum
//	map                 a [mapLine]: name, revision and number of keys   \
//	sum                                                                  | for each map
//	key                 a [keyLine] for each key, in ascending order     | of the header
//	sum                                                                  /
//
// A [missingLine] may stand for a map line, or for the rest of a map's keys. A sum follows it, and then the next map.
// It is not in the header, because a map can fail after a part of it has gone into a pipe.
//
// Every cut and every changed byte is detected. A sum line has the SHA-256 of all bytes before it, earlier sum lines
// included. The header lists the maps, and each map line counts its keys. So the reader always knows which line must
// come next, and a file that ends after a valid sum is still recognized as cut off.
//
// One sum at the end would not be enough. A backup may come from a pipe, so a restore acts on lines before it has
// seen the end. It raises the epoch of a map according to the revision in the map line, and cannot undo that. So the
// header and each map line are followed by a sum at once. Keys can wait for theirs, because a restore keeps them
// invisible until it has read the whole file.
//
// Every later release must read this format. testdata/format1.jsonl is an example, and never changes.
// "The format of a backup" in docs/reference.md lists the fields.
const (
	typeHeader  = "understudy-backup"
	typeMap     = "map"
	typeKey     = "key"
	typeMissing = "missing"
	typeSum     = "sum"
)

// formatVersion must rise with each change that an earlier release must not ignore. A reader refuses a higher
// version, but ignores fields that it does not know.
const formatVersion = 1

// maxLineBytes bounds a line. It fits the largest key and value, although JSON takes up to six bytes for one byte of
// text.
const maxLineBytes = 6*(kv.MaxKey+kv.MaxValue) + 1024

// header is the first line of a backup.
type header struct {
	Type    string          `json:"type"`
	Format  int             `json:"format"`
	Release string          `json:"release"`
	Made    time.Time       `json:"made"`
	Maps    []string        `json:"maps"`              // the names, in ascending order
	Cluster *protocol.Saved `json:"cluster,omitempty"` // settings and users; nil in the backup of one map
	// These three are as in [Gaps].
	ByNode    string `json:"by_node,omitempty"`
	Restarted bool   `json:"restarted,omitempty"`
	Restoring bool   `json:"restoring,omitempty"`
}

func (h *header) hasMap(name string) bool { return slices.Contains(h.Maps, name) }

func (h *header) check() error {
	if len(h.Maps) == 0 || len(h.Maps) > protocol.MaxMaps {
		return fmt.Errorf("header lists %d maps, expected 1 to %d", len(h.Maps), protocol.MaxMaps)
	}
	for i, name := range h.Maps {
		if protocol.CheckName("map", name) != nil || (i > 0 && name <= h.Maps[i-1]) {
			return fmt.Errorf("invalid or out-of-order map name %.70q", name)
		}
	}
	if h.Cluster != nil {
		if err := registry.CheckSaved(h.Cluster, h.hasMap); err != nil {
			return err
		}
	}
	return nil
}

// mapLine begins a map. Keys is the number of key lines that follow.
type mapLine struct {
	Type     string      `json:"type"`
	Map      string      `json:"map"`
	Revision kv.Revision `json:"revision"`
	Keys     int         `json:"keys"`
	MayBeOld bool        `json:"may_be_old,omitempty"` // no primary has confirmed that this was the newest state
}

func (m mapLine) check() error {
	if m.Keys < 0 || m.Revision < kv.Empty {
		return fmt.Errorf("invalid map line: %d keys at revision %s", m.Keys, m.Revision)
	}
	return nil
}

// maxRevision is the highest revision of a map that a restore takes from a file.
//
// A restore raises the map above the file's revision, and with it all maps that are created after that one is dropped.
// That happens even if the restore fails, and cannot be undone. So the limit is far below [kv.MaxRestored], which
// leaves a million epochs for further restores. A backup has no limit: it must save whatever a restore has left.
const maxRevision = kv.MaxRestored / 2

// checkRestorable returns an error if a restore must not take the map.
func (m mapLine) checkRestorable() error {
	if m.Revision > maxRevision {
		return fmt.Errorf("map %s has revision %s, which exceeds the restore limit of %s: use an earlier backup, "+
			"or restore the other maps with --map NAME", m.Map, m.Revision, maxRevision)
	}
	return nil
}

// missingLine says that a map could not be saved. The keys of that map before it must not be used.
type missingLine struct {
	Type   string `json:"type"`
	Map    string `json:"map"`
	Reason string `json:"reason"`
}

// keyLine is one entry of a map. Exactly one of Value and Base64 is set. A new field also needs a case in
// [keyLine.set], or restores become slow.
type keyLine struct {
	Type    string      `json:"type"`
	Map     string      `json:"map"`
	Key     string      `json:"key"`              // as [kv.KeyText] returns it
	Value   *string     `json:"value,omitempty"`  // a value that is UTF-8
	Base64  []byte      `json:"base64,omitempty"` // any other value
	Create  kv.Revision `json:"create_revision"`
	Mod     kv.Revision `json:"mod_revision"`
	Version uint64      `json:"version"`
	Lease   kv.LeaseID  `json:"lease,omitempty,string"`
	TTL     uint64      `json:"ttl,omitempty"` // the full time of the lease, in seconds
}

func newKeyLine(mapName string, e *kv.BackupEntry) keyLine {
	l := keyLine{
		Type:    typeKey,
		Map:     mapName,
		Key:     kv.KeyText(e.Key),
		Value:   &e.Value,
		Create:  e.Create,
		Mod:     e.Mod,
		Version: e.Version,
		Lease:   e.Lease,
		TTL:     uint64(e.TTL / time.Second),
	}
	if !utf8.ValidString(e.Value) {
		l.Value, l.Base64 = nil, []byte(e.Value)
	}
	return l
}

// entry converts the line to an entry. It fails unless the line is a valid key of the map in.
func (l *keyLine) entry(in mapLine) (e kv.BackupEntry, err error) {
	switch {
	case l.Type != typeKey || l.Map != in.Map:
		return e, fmt.Errorf("expected one of the %d keys of map %s", in.Keys, in.Map)
	case (l.Value == nil) == (l.Base64 == nil):
		return e, errors.New("key must have exactly one of value and base64")
	case l.TTL > uint64(kv.MaxTTL/time.Second):
		return e, fmt.Errorf("lease TTL of %d seconds exceeds the maximum", l.TTL)
	}
	e.Entry = kv.Entry{Value: string(l.Base64), Create: l.Create, Mod: l.Mod, Version: l.Version, Lease: l.Lease}
	e.TTL = time.Duration(l.TTL) * time.Second
	if l.Value != nil {
		e.Value = *l.Value
	}
	e.Key, err = kv.ParseKeyText(l.Key)
	if err != nil {
		return e, err
	}
	return e, e.Check(in.Revision)
}

// sumLine returns the sum line that follows the bytes written to h so far.
func sumLine(h hash.Hash) string {
	return `{"type":"` + typeSum + `","sha256":"` + hex.EncodeToString(h.Sum(nil)) + "\"}\n"
}

// keySource streams the entries of one map, from a backup or from a cluster. It calls take with each entry in the
// order of the keys, and stops at the first error of take or of its own reading. It can be called only once.
type keySource func(yield func(kv.BackupEntry) error) error
