package redis

import (
	"context"
	"math"
	"strconv"
	"strings"
	"time"

	"understudy.example/client/proxy/redis/collection"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// maxPrefixedName limits the names in databases 1 to 15, in bytes. Clients use names, and the map stores keys.
// See [collection.Folder].
const maxPrefixedName = kv.MaxKey - len(collection.DatabasesPrefix+"15/key/")

// database is the number of a database.
type database int

// parseDatabase parses the argument of SELECT.
func parseDatabase(text string) (database, reply) {
	number, ok := parseInteger(text)
	switch {
	case !ok:
		return 0, replyNotInteger
	case number != int64(int32(number)):
		return 0, errorf("value is out of range, value must between %d and %d", math.MinInt32, math.MaxInt32)
	case number < 0 || number >= collection.NumDatabases:
		return 0, errorf("DB index is out of range")
	}
	return database(number), nil
}

func (d database) folder() collection.Folder { return collection.DatabaseFolder(int(d)) }

// keyPrefix returns what precedes the names in d's keys.
func (d database) keyPrefix() string { return d.folder().KeyPrefix() }

func (d database) nameOf(key string) string { return key[len(d.keyPrefix()):] }

// hides reports whether a key that begins with d's prefix nevertheless does not belong to d.
func (d database) hides(key string) bool {
	return d == 0 && strings.HasPrefix(key, collection.ReservedPrefix)
}

// checkName returns a [failure] if d cannot have a key with that name, and nil otherwise.
func (d database) checkName(name string) reply {
	limit := maxPrefixedName
	if d == 0 {
		limit = kv.MaxKey
	}

	switch {
	case name == "":
		return failuref(codeLimit, "key is empty: must be 1 to %d bytes", limit)
	case len(name) > limit:
		return failuref(codeLimit, "key %s is too long: %d bytes, limit %d", kv.Quote(name), len(name), limit)
	case d.hides(name):
		return failuref(codeNoPermission, "key %s begins with the reserved prefix %s", kv.Quote(name), collection.ReservedPrefix)
	}
	return nil
}

// CheckName returns an error if the database with that number cannot have a key with that name.
func CheckName(number int, name string) error {
	err, _ := database(number).checkName(name).(error)
	return err
}

// keysOf returns the keys that store the names, or a [failure] if one is invalid. It may return names itself.
func (d database) keysOf(names []string) ([]string, reply) {
	for _, name := range names {
		if rejection := d.checkName(name); rejection != nil {
			return nil, rejection
		}
	}

	prefix := d.keyPrefix()
	if prefix == "" {
		return names, nil
	}
	keys := make([]string, len(names))
	for i, name := range names {
		keys[i] = prefix + name
	}
	return keys, nil
}

// selectDatabase implements SELECT. It must not fail for a valid number, because clients ignore that and continue in
// database 0.
func (c *conn) selectDatabase(args []string) {
	var r reply = replyOK
	if selected, rejection := parseDatabase(args[1]); rejection != nil {
		r = rejection
	} else {
		*c.currentDatabase() = selected
	}

	if c.tx.isOpen {
		c.enqueue(step{cmd: c.cmd, reply: r})
	} else {
		c.respond(r)
	}
}

// currentDatabase returns the database of the next command.
func (c *conn) currentDatabase() *database {
	if c.tx.isOpen {
		return &c.tx.database
	}
	return &c.database
}

// legacyCheckInterval is how long a successful [Server.checkLegacyMap] is valid.
const legacyCheckInterval = time.Second

// needsLegacyCheck reports whether [Server.checkLegacyMap] must succeed before d is used.
func (s *Server) needsLegacyCheck(d database) bool {
	if d == 0 || s.FindLegacyMap == nil {
		return false
	}
	last := s.legacyChecks[d].Load()
	return last == nil || time.Since(*last) >= legacyCheckInterval
}

// checkLegacyMap returns an error if the map dbN, in which version 0.5.0 stored database N, is readable and has keys.
// They would otherwise seem to have vanished in the upgrade.
func (s *Server) checkLegacyMap(ctx context.Context, d database) error {
	name := "db" + strconv.Itoa(int(d))
	hasKeys, err := s.legacyMapHasKeys(ctx, name)
	if err != nil {
		return err
	}
	if hasKeys {
		return failuref(codeUnavailable, "the map %s has keys, but no longer stores database %d: "+
			"start the proxy with --ignore-db-maps, move them with understudy redis copy (see docs/redis.md), "+
			"and run understudy map delete %[1]s", name, d)
	}

	s.legacyChecks[d].Store(new(time.Now()))
	return nil
}

func (s *Server) legacyMapHasKeys(ctx context.Context, name string) (bool, error) {
	if name == s.HomeMap { // Its keys are visible, in database 0.
		return false, nil
	}

	ctx, cancel := context.WithTimeout(ctx, s.RequestTimeout)
	defer cancel()
	id, err := s.FindLegacyMap(ctx, name)
	if err != nil || id == protocol.NoMapID {
		return false, err
	}

	isEmpty := kv.Cond{End: kv.NoEnd, Target: kv.TargetVersion, Numbers: []uint64{0}}
	res, err := s.txn(ctx, &kv.Txn{Map: id, If: []kv.Cond{isEmpty}})
	if code := problem.CodeOf(err); code == problem.Forbidden || code == problem.NoSuchMap {
		return false, nil
	}
	return err == nil && !res.Succeeded, err
}
