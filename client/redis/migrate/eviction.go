package migrate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
)

// countsEvictions reports whether evicted_keys shows if a copy lost keys. The proxy's lags by seconds, and resets at a
// failover.
func (s *server) countsEvictions() bool { return !s.isUnderstudy() && s.info["evicted_keys"] != "" }

var errLargeValueEvicted = errors.New("the cache cannot keep a large value of this key: the proxy's log has the cause")

// withEvictionChecks adds an EXISTS after each large write. A cache that cannot keep a value replies as usual but deletes
// the key, and the next write would create a hash with only the remaining fields.
func withEvictionChecks(k *key, writes []command) (commands []command) {
	for _, write := range writes {
		commands = append(commands, write)
		if write.isLarge() {
			commands = append(commands, command{"EXISTS", k.name})
		}
	}
	return commands
}

// checkNotEvicted examines the replies to the commands from [withEvictionChecks].
func checkNotEvicted(commands []command, replies []any) error {
	for i, c := range commands {
		if c[0] == "EXISTS" && replies[i] == int64(0) {
			return errLargeValueEvicted
		}
	}
	return nil
}

// findEvictions reports the databases in which the target lacks keys. Verification cannot, because copying an evicted key
// again evicts others that were already verified. Keys are evicted whole, so it is enough to check that they exist.
func (c *copier) findEvictions(ctx context.Context) error {
	if c.target.countsEvictions() {
		return nil
	}

	missing := map[int]int{} // by database of the target
	_, err := c.pass(ctx, "rechecking", func(ctx context.Context, names []string) error {
		c.progress.addPages(nil)
		if c.target.isUnderstudy() && c.target.selected == 0 { // It cannot be a cache.
			return nil
		}

		if isFirstBatch := len(missing) == 0; isFirstBatch && c.target.isUnderstudy() {
			if err := c.awaitEvictions(ctx); err != nil {
				return err
			}
		}

		count, err := c.countMissing(ctx, names)
		missing[c.target.selected] += count
		return err
	})
	if err != nil {
		return err
	}

	for _, database := range slices.Sorted(maps.Keys(missing)) {
		if count := missing[database] - c.failedKeys[database]; count > 0 {
			c.result.Skipped.add(TargetEvicted,
				fmt.Sprintf("database %d (keys that were evicted, or added to the source since: %d)", database, count))

			// Verification mistook the evicted keys for changes in the source.
			c.result.Skipped = slices.DeleteFunc(c.result.Skipped, func(f Finding) bool { return f.Code == SourceWritten })
		}
	}
	return nil
}

// awaitEvictions returns once the target has evicted what the copy's last write displaced. A primary does so after it has
// acknowledged that write, but before the next one.
func (c *copier) awaitEvictions(ctx context.Context) error {
	probe, err := c.writeProbe(ctx)
	if err != nil {
		return err
	}
	_, err = c.target.do(ctx, "DEL", probe)
	return err
}

// countMissing returns how many of the named keys only the source has, except for those that are about to expire.
func (c *copier) countMissing(ctx context.Context, names []string) (int, error) {
	copies, err := c.target.describe(ctx, names)
	if err != nil {
		return 0, err
	}
	missing := slices.DeleteFunc(copies, func(k *key) bool { return k.typeName != typeNone && k.failure == nil })

	keys, err := c.source.describe(ctx, namesOf(missing))
	return len(slices.DeleteFunc(keys, isGoneSoon)), err
}
