package backup

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

// Selection selects the keys that match any of its names, or a whole database if it has none.
type Selection struct {
	// Database, if set, is the Redis database to which the names are relative. Otherwise they are stored keys.
	Database *int
	Names    []Name
}

// Name is a key or a prefix.
type Name struct {
	Text     string
	IsPrefix bool
}

func (n Name) matches(key string) bool {
	return key == n.Text || (n.IsPrefix && strings.HasPrefix(key, n.Text))
}

// String returns n as the flag that specifies it.
func (n Name) String() string {
	if n.IsPrefix {
		return "--prefix " + kv.Quote(n.Text)
	}
	return "--key " + kv.Quote(n.Text)
}

// String returns s as the flags that specify it.
func (s Selection) String() string {
	var flags []string
	if s.Database != nil {
		flags = append(flags, "--db "+strconv.Itoa(*s.Database))
	}
	for _, n := range s.Names {
		flags = append(flags, n.String())
	}
	return strings.Join(flags, " ")
}

// has reports whether s selects a stored key, which must not be internal.
func (s Selection) has(key string) bool {
	if s.Database != nil {
		var database int
		if database, key = splitKey(key); database != *s.Database {
			return false
		}
	}
	return len(s.Names) == 0 || slices.ContainsFunc(s.Names, func(n Name) bool { return n.matches(key) })
}

// splitKey returns the Redis database of a stored key, and its name there.
func splitKey(key string) (database int, name string) {
	database, _ = redisformat.DatabaseOf(key)
	return database, strings.TrimPrefix(key, redisformat.DatabaseFolder(database).KeyPrefix())
}

// search counts what a backup has for one name of a selection, so that a mistake in any of them is reported.
type search struct {
	Selection                   // has at most one name
	restorable, expired, leased int
	otherDatabases              []int // those that have the name
}

func newSearches(s Selection) (searches []*search) {
	if len(s.Names) == 0 {
		return []*search{{Selection: s}}
	}
	for _, n := range s.Names {
		searches = append(searches, &search{Database: s.Database, Names: []Name{n}})
	}
	return searches
}

// add counts e, which must not be internal.
func (s *search) add(e *entry, ignoreAge bool) {
	switch {
	case !s.has(e.Key):
		database, _ := splitKey(e.Key)
		if (Selection{Database: &database, Names: s.Names}).has(e.Key) && !slices.Contains(s.otherDatabases, database) {
			s.otherDatabases = append(s.otherDatabases, database)
		}
	case e.hasExpired(ignoreAge):
		s.expired++
	case e.hasLease():
		s.leased++
	default:
		s.restorable++
	}
}

// checkFound returns an error with the likely causes if nothing can be restored. omitted are the backup's caches.
func (s *search) checkFound(mapName string, omitted *caches) error {
	switch {
	case s.restorable > 0:
		return nil
	case s.expired > 0:
		return problem.Errorf(problem.NotFound, "the keys that match %s have expired by this machine's clock: "+
			"to restore them with the TTL that they had left in the backup, add --ignore-age", s.Selection)
	case s.leased > 0:
		return problem.Errorf(problem.NotFound, "the keys that match %s have a lease, so they cannot be restored singly",
			s.Selection)
	}

	var hints strings.Builder
	if slices.ContainsFunc(s.Names, func(n Name) bool { return strings.ContainsAny(n.Text, "*?[") }) {
		hints.WriteString(". The name looks like a pattern, but is taken literally: " +
			"use --prefix with the text before the wildcard")
	}
	for _, database := range slices.Sorted(slices.Values(s.otherDatabases)) {
		fmt.Fprintf(&hints, ". Database %[1]d has a match: use --db %[1]d", database)
	}
	for _, database := range omitted.databases() {
		if s.Database == nil || *s.Database == database {
			fmt.Fprintf(&hints, ". Database %d is a cache, which backups omit", database)
		}
	}
	return problem.Errorf(problem.NotFound, "no key of map %s in the backup matches %s%s", mapName, s.Selection, &hints)
}
