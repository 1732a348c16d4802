// Package usage finds which prefixes of a map's keys take its memory.
//
// It reads the map twice: first the pages of large Redis collections, and then the clients' keys. Those arrive in order,
// so a prefix is complete when the next begins, and only the largest need to be kept. Memory grows only with the number
// of collections that have pages.
//
// The package may import pkg and the CLI's other packages, except cli.
package usage

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/store"
)

// MaxPrefixes is how many prefixes a [Report] lists.
const MaxPrefixes = 20

// Options configures [Measure]. All fields but Prefix are required.
type Options struct {
	Read kv.Read
	Map  kv.MapID
	// Prefix restricts the report to the names that begin with it, which are grouped up to the next Delimiter.
	Prefix, Delimiter string
	// Progress is called after each page with the number of entries read so far.
	Progress func(entries int)
}

// Totals sums up some keys.
type Totals struct {
	Keys       int   `json:"keys"`
	Bytes      int64 `json:"bytes"` // including the pages of collections
	WithoutTTL int   `json:"without_ttl"`
}

func (t *Totals) add(other Totals) {
	t.Keys += other.Keys
	t.Bytes += other.Bytes
	t.WithoutTTL += other.WithoutTTL
}

// Group is the keys of one database that have the same prefix. Names are encoded by [kv.KeyText].
type Group struct {
	Database int `json:"database"`
	// Prefix ends with the delimiter. It is empty for the keys that have none after [Options.Prefix].
	Prefix string `json:"prefix"`
	Totals
	LargestKey   string `json:"largest_key"`
	LargestBytes int64  `json:"largest_bytes"`
}

// Report is the result of [Measure].
type Report struct {
	Groups []Group `json:"groups"` // the largest first
	// Rest sums up the OtherPrefixes groups that are not listed.
	Rest          Totals `json:"rest"`
	OtherPrefixes int    `json:"other_prefixes"`
}

// measurement holds the state of one call of [Measure].
type measurement struct {
	Options
	report    Report
	entries   int
	pageBytes map[string]int64 // by the ID of their collection, in the current database
}

// Measure reads a map while it is in use, so the report need not describe one instant.
func Measure(ctx context.Context, o Options) (Report, error) {
	m := &measurement{Options: o, report: Report{Groups: []Group{}}}
	for database := range redisformat.NumDatabases {
		if err := m.measureDatabase(ctx, database); err != nil {
			return Report{}, err
		}
	}

	m.keepLargest()
	for i := range m.report.Groups {
		g := &m.report.Groups[i]
		g.Prefix, g.LargestKey = kv.KeyText(g.Prefix), kv.KeyText(g.LargestKey)
	}
	return m.report, nil
}

func (m *measurement) measureDatabase(ctx context.Context, database int) error {
	folder := redisformat.DatabaseFolder(database)
	if err := m.measurePages(ctx, folder); err != nil {
		return err
	}

	var current Group
	undelimited := Group{Database: database}
	visit := func(e *kv.Entry) {
		name := strings.TrimPrefix(e.Key, folder.KeyPrefix())
		group := &undelimited
		if i := strings.Index(name[len(m.Prefix):], m.Delimiter); i >= 0 {
			if prefix := name[:len(m.Prefix)+i+len(m.Delimiter)]; prefix != current.Prefix {
				m.addGroup(current)
				current = Group{Database: database, Prefix: prefix}
			}
			group = &current
		}
		m.addKey(group, name, e)
	}

	prefix := folder.KeyPrefix() + m.Prefix
	for _, keys := range clientRanges(database, prefix) {
		if err := m.scan(ctx, keys[0], keys[1], visit); err != nil {
			return err
		}
	}
	m.addGroup(current)
	m.addGroup(undelimited)
	return nil
}

// clientRanges returns the ranges of a database's keys that have a prefix. The internal keys split those of database 0.
func clientRanges(database int, prefix string) [][2]string {
	const reserved = redisformat.ReservedPrefix

	switch end := kv.PrefixEnd(prefix); {
	case database == 0 && strings.HasPrefix(prefix, reserved):
		return nil
	case database == 0 && strings.HasPrefix(reserved, prefix):
		return [][2]string{{prefix, reserved}, {kv.PrefixEnd(reserved), end}}
	default:
		return [][2]string{{prefix, end}}
	}
}

// measurePages sets m.pageBytes.
func (m *measurement) measurePages(ctx context.Context, folder redisformat.Folder) error {
	m.pageBytes = map[string]int64{}
	for _, prefix := range []string{folder.PagePrefix(""), folder.OwnerPrefix()} {
		err := m.scan(ctx, prefix, kv.PrefixEnd(prefix), func(e *kv.Entry) {
			id, _, _ := strings.Cut(e.Key[len(prefix):], "/")
			m.pageBytes[strings.Clone(id)] += store.EntryBytes(e) // The original would pin the response.
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// scan calls visit for the entries of a range, in order.
func (m *measurement) scan(ctx context.Context, start, end string, visit func(*kv.Entry)) error {
	for {
		page, err := m.Read(ctx, &kv.RangeRequest{Map: m.Map, Key: start, End: end})
		if err != nil {
			return err
		}
		for _, e := range page.Entries {
			visit(e)
			start = e.Key
		}
		page.Close()

		m.entries += len(page.Entries)
		m.Progress(m.entries)
		switch {
		case !page.More:
			return nil
		case len(page.Entries) == 0:
			return errors.New("incomplete page in response: check that all processes run the same release")
		}
		start = kv.After(start)
	}
}

func (m *measurement) addKey(g *Group, name string, e *kv.Entry) {
	key := Totals{Keys: 1, Bytes: store.EntryBytes(e)}
	if redisformat.IsRoot(e.Key, e.Value) {
		key.Bytes += m.pageBytes[redisformat.CollectionID(e.Value)]
	}
	if e.Lease == 0 {
		key.WithoutTTL = 1
	}

	g.add(key)
	if key.Bytes > g.LargestBytes {
		g.LargestKey, g.LargestBytes = name, key.Bytes
	}
}

// addGroup adds a complete group to the report, unless it is empty.
func (m *measurement) addGroup(g Group) {
	if g.Keys == 0 {
		return
	}

	g.Prefix, g.LargestKey = strings.Clone(g.Prefix), strings.Clone(g.LargestKey)
	m.report.Groups = append(m.report.Groups, g)
	if len(m.report.Groups) == 2*MaxPrefixes {
		m.keepLargest()
	}
}

// keepLargest sorts the groups, and moves those beyond [MaxPrefixes] to the rest.
func (m *measurement) keepLargest() {
	r := &m.report
	slices.SortStableFunc(r.Groups, func(a, b Group) int { return cmp.Compare(b.Bytes, a.Bytes) })

	kept := min(len(r.Groups), MaxPrefixes)
	for _, g := range r.Groups[kept:] {
		r.Rest.add(g.Totals)
		r.OtherPrefixes++
	}
	r.Groups = r.Groups[:kept]
}
