package executor

import (
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/collection"
)

// minProgramScanCount saves the round trips of a script that scans a few keys at a time. COUNT is only a hint.
const minProgramScanCount = 1000

// Listing is a request for the names in a database that match a pattern.
type Listing struct {
	Pattern  string
	TypeName *string // nil means any type
	Start    string  // the first key to examine
	Limit    int     // the most to examine; 0 means all

	// Match, if set, replaces the comparison with Pattern, which then only limits the range of keys.
	Match func(name string) bool
	// OnlyCounts asks for the number of all keys in the database, instead of any names.
	OnlyCounts bool

	Database Database // set by [Call.List]
}

// KeyPage is the result of a listing.
type KeyPage struct {
	Names []string
	Next  string // the first key that was not examined, or "" at the end
	Count int    // with [Listing.OnlyCounts]
}

// Prefix returns what all the matching keys begin with, or an error if the pattern is too long.
func (l Listing) Prefix() (string, error) {
	prefix := l.Database.KeyPrefix() + literalPrefix(l.Pattern)
	return prefix[:min(len(prefix), kv.MaxKey)], CheckPattern(l.Pattern)
}

// Selects reports whether a stored key belongs in the result. Its value is needed only if there is a TypeName.
func (l Listing) Selects(e *kv.Entry) bool {
	return l.matches(e.Key) && l.includes(collection.TypeOf(e.Key, e.Value))
}

func (l Listing) matches(key string) bool {
	name, ok := strings.CutPrefix(key, l.Database.KeyPrefix())
	return ok && !l.Database.Hides(key) && l.Match(name)
}

func (l Listing) includes(t collection.Type) bool {
	return l.TypeName == nil || ascii.EqualFold(*l.TypeName, t.String())
}

// List lists keys of the call's database. It sees the writes of the program and of those before it.
func (c *Call) List(l Listing) KeyPage {
	l.Database = c.database
	x := c.execution
	matchGlob := MatchGlob
	if x != nil {
		matchGlob = x.matchGlob
	}
	if l.Match == nil {
		l.Match = func(name string) bool { return matchGlob(l.Pattern, name) }
	}
	if x == nil {
		return c.listAlone(l)
	}

	if l.Limit > 0 {
		l.Limit = max(l.Limit, minProgramScanCount)
	}
	page := x.Source.List(l)
	switch {
	case x.err != nil:
		return KeyPage{}
	case l.OnlyCounts:
		page.Count += x.addedKeys(l.Database)
	default:
		page.Names = x.reconcile(l, page)
	}
	return page
}

// addedKeys returns how many more keys a database has in the workspace than are stored.
func (x *Execution) addedKeys(db Database) (added int) {
	x.Spend(int64(len(x.workspace.Items)) * elementSteps)
	for key, it := range x.workspace.Items {
		number, isVisible := redisformat.DatabaseOf(key)
		if !isVisible || Database(number) != db || it.Exists == it.Stored.Exists {
			continue
		}

		x.item(key) // The program now depends on the one that wrote the key.
		if it.Exists {
			added++
		} else {
			added--
		}
	}
	return added
}

// reconcile returns the names of a page as the program must see them, which includes the changes of the workspace.
func (x *Execution) reconcile(l Listing, page KeyPage) (names []string) {
	items := x.workspace.Items
	prefix := l.Database.KeyPrefix()

	listed := map[string]bool{}
	for _, name := range page.Names {
		key := prefix + name
		listed[key] = true
		if items[key] == nil {
			names = append(names, name)
		}
	}

	x.Spend(int64(len(items)) * elementSteps)
	for key, it := range items {
		isInPage := key >= l.Start && (page.Next == "" || key < page.Next)
		if !isInPage || !l.matches(key) {
			continue
		}

		isIncluded := listed[key]
		if it.valueChanged || !it.Stored.IsPartial {
			isIncluded = it.Exists && l.includes(collection.Value{Collection: it.Collection()}.Type())
		}

		if isIncluded != listed[key] { // The program now depends on the one that wrote the key.
			x.item(key)
		}
		if isIncluded {
			names = append(names, key[len(prefix):])
		}
	}

	slices.Sort(names)
	return names
}
