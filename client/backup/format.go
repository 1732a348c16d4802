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

// A backup has one JSON object on each line: the head and a sum, then for each map its own line, a sum,
// its keys and a sum. The head lists the maps, so a cut is noticed at any place.
const (
	typeHead = "understudy-backup"
	typeMap  = "map"
	typeKey  = "key"
	typeSum  = "sum"
)

// format rises with each change that an earlier release must not ignore. Readers ignore unknown fields.
const format = 1

// maxLine bounds a line, in bytes. JSON takes up to six for a byte of text.
const maxLine = 6*(kv.MaxKey+kv.MaxValue) + 1024

type head struct {
	Type    string          `json:"type"`
	Format  int             `json:"format"`
	Release string          `json:"release"`
	Made    time.Time       `json:"made"`
	Maps    []string        `json:"maps"`              // by name
	Cluster *protocol.Saved `json:"cluster,omitempty"` // nil: it is the backup of one map
}

func (h *head) has(name string) bool { return slices.Contains(h.Maps, name) }

func (h *head) check() error {
	if len(h.Maps) == 0 || len(h.Maps) > protocol.MaxMaps {
		return fmt.Errorf("it lists %d maps, and 1 to %d are possible", len(h.Maps), protocol.MaxMaps)
	}
	for i, name := range h.Maps {
		if protocol.CheckName("map", name) != nil || i > 0 && name <= h.Maps[i-1] {
			return fmt.Errorf("%.70q cannot be the next in the list of maps", name)
		}
	}
	if h.Cluster != nil {
		if err := registry.CheckSaved(h.Cluster, h.has); err != nil {
			return err
		}
	}
	return nil
}

type mapLine struct {
	Type     string      `json:"type"`
	Map      string      `json:"map"`
	Revision kv.Revision `json:"revision"`
	Keys     int         `json:"keys"`
}

func (m mapLine) check() error {
	if m.Keys < 0 || m.Revision < kv.Empty || m.Revision > kv.MaxRestored {
		return fmt.Errorf("a backup cannot have %d keys at revision %s", m.Keys, m.Revision)
	}
	return nil
}

type keyLine struct {
	Type    string      `json:"type"`
	Map     string      `json:"map"`
	Key     string      `json:"key"`              // as [kv.KeyText] returns it
	Value   *string     `json:"value,omitempty"`  // if it is UTF-8
	Base64  []byte      `json:"base64,omitempty"` // if not
	Create  kv.Revision `json:"create_revision"`
	Mod     kv.Revision `json:"mod_revision"`
	Version uint64      `json:"version"`
	Lease   kv.LeaseID  `json:"lease,omitempty,string"`
	TTL     uint64      `json:"ttl,omitempty"` // seconds
}

func lineOf(name string, e *kv.Saved) keyLine {
	l := keyLine{typeKey, name, kv.KeyText(e.Key), &e.Value, nil, e.Create, e.Mod, e.Version, e.Lease, uint64(e.TTL / time.Second)}
	if !utf8.ValidString(e.Value) {
		l.Value, l.Base64 = nil, []byte(e.Value)
	}
	return l
}

// entry returns the entry of a line in a map.
func (l *keyLine) entry(in mapLine) (e kv.Saved, err error) {
	switch {
	case l.Type != typeKey || l.Map != in.Map:
		return e, fmt.Errorf("one of the %d keys of map %s belongs here", in.Keys, in.Map)
	case (l.Value == nil) == (l.Base64 == nil):
		return e, errors.New("a key has either value or base64")
	case l.TTL > uint64(kv.MaxTTL/time.Second):
		return e, fmt.Errorf("no lease lasts %d seconds", l.TTL)
	}
	e.Entry = kv.Entry{Value: string(l.Base64), Create: l.Create, Mod: l.Mod, Version: l.Version, Lease: l.Lease}
	if e.TTL = time.Duration(l.TTL) * time.Second; l.Value != nil {
		e.Value = *l.Value
	}
	if e.Key, err = kv.ParseKeyText(l.Key); err != nil {
		return e, err
	}
	return e, e.Check(in.Revision)
}

// sumLine returns the line with the SHA-256 of all bytes before it.
func sumLine(h hash.Hash) string {
	return `{"type":"` + typeSum + `","sha256":"` + hex.EncodeToString(h.Sum(nil)) + "\"}\n"
}

// keys calls take with each entry of a map, in the order of the keys, until that returns an error.
type keys func(take func(kv.Saved) error) error
