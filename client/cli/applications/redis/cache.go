package redis

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// cacheCommand implements redis cache.
type cacheCommand struct {
	mapName      string
	database     int // 0 lists the caches
	size         int64
	off          bool
	confirmation int
}

// cacheChange is the result of redis cache with --db.
type cacheChange struct {
	Database int   `json:"database"`
	Limit    int64 `json:"limit"` // 0 after --off
}

func (c *cacheCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "cache",
		Short: "Make a Redis database evict old keys, or list those that do",
		Long: `

A cache can evict any key, even a lock or a session, and backups omit its keys.
Without --db, list the map's caches. Listing and --size read the cluster status,
so they need read permission for all maps.`,
		Example: `
  understudy redis cache --map shop --db 1 --size 256MiB`,

		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.ToAny,
	}
}

func (c *cacheCommand) flags(f *pflag.FlagSet) {
	f.IntVar(&c.database, "db", 0, "the database, `N` from 1 to 15")
	flags.SizeVar(f, &c.size, "size", "evict above this `SIZE`, such as 256MiB")
	f.BoolVar(&c.off, "off", false, "stop evicting, and keep the keys")
	f.IntVar(&c.confirmation, "yes", 0, "repeat `N` if the database already has keys")
}

func (c *cacheCommand) check(line framework.CommandLine) error {
	hasSize := line.Changed["size"]

	switch {
	case line.Changed["yes"] && !hasSize:
		return errors.New("--yes requires --size: nothing else needs confirmation")
	case !line.Changed["db"] && !hasSize && !c.off:
		return nil
	case c.database < 1 || c.database >= redisformat.NumDatabases:
		return errors.New("--db must be 1 to 15: database 0 is for sessions, locks and jobs, and never evicts")
	case c.off == hasSize:
		return errors.New("--db requires either --size or --off")
	case hasSize && c.size < framework.MinCacheBytes:
		return errors.New("--size must be at least 1MiB")
	}
	return nil
}

func (c *cacheCommand) Run(ctx context.Context, s framework.Session) error {
	if c.database == 0 {
		return c.list(ctx, s)
	}

	ctx = collection.WithRawAccess(ctx) // The declaration is an internal key.
	err := s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		if !c.off {
			return c.declare(ctx, s, client)
		}
		_, err := client.Update(ctx, map[string]*string{redisformat.CacheKey(c.database): nil})
		return err
	})
	if err != nil {
		return err
	}

	return framework.PrintResult(s, cacheChange{c.database, c.size}, func(w io.Writer, change cacheChange) (err error) {
		if c.off {
			_, err = fmt.Fprintf(w, "database %d never evicts\n", change.Database)
		} else {
			_, err = fmt.Fprintf(w, "database %d is a cache of at most %s\n", change.Database, protocol.FormatSize(change.Limit))
		}
		return err
	})
}

func (c *cacheCommand) list(ctx context.Context, s framework.Session) error {
	cluster, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	size, err := s.Monitors.SizeAtPrimary(ctx, cluster, c.mapName)
	if err != nil {
		return err
	}
	return framework.PrintResult(s, append([]wire.CacheStatus{}, size.Caches...), show.Caches) // never null in JSON
}

// declare creates or resizes the cache.
func (c *cacheCommand) declare(ctx context.Context, s framework.Session, client *understudy.Client) error {
	cluster, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}

	if err := c.checkConfirmed(ctx, client); err != nil {
		return err
	}
	if _, err := client.Put(ctx, redisformat.CacheKey(c.database), strconv.AppendInt(nil, c.size, 10)); err != nil {
		return err
	}

	// Only now does the primary count the database's keys as evictable.
	size, err := s.Monitors.SizeAtPrimary(ctx, cluster, c.mapName)
	if err != nil {
		s.Notify("failed to check whether the cache fits: " + err.Error())
	} else if err := checkCachesFit(size); err != nil {
		s.Notify("warning: " + err.Error())
	}
	return nil
}

// checkConfirmed requires --yes if existing keys would become evictable.
func (c *cacheCommand) checkConfirmed(ctx context.Context, client *understudy.Client) error {
	if c.confirmation == c.database {
		return nil
	}

	prefix := redisformat.DatabaseFolder(c.database).KeyPrefix()
	res, err := client.Txn(ctx, kv.Txn{Then: []kv.Op{
		{Kind: kv.OpRange, Key: redisformat.CacheKey(c.database)},
		{Kind: kv.OpRange, Key: prefix, End: kv.PrefixEnd(prefix), Limit: 1},
	}})
	if err != nil || res.Op(1).Count == 0 {
		return err
	}

	for _, e := range res.Op(0).Entries {
		if _, _, isCache := redisformat.ParseCache(e.Key, e.Value); isCache {
			return nil
		}
	}
	return framework.UsageError(fmt.Sprintf("database %[1]d is not empty (keys: %[2]d), and a cache can evict any key, "+
		"including sessions, locks and jobs: confirm with --yes %[1]d", c.database, res.Op(1).Count))
}

// checkCachesFit returns an error if a map's caches cannot all reach their limits. The primary gives them three quarters
// of the memory that everything else leaves.
func checkCachesFit(size wire.MapSize) error {
	if size.Limit == nil || *size.Limit == 0 {
		return nil
	}

	available := *size.Limit - size.Bytes
	for _, cache := range size.Caches {
		available += cache.Bytes
	}
	capacity := max(0, min(available, *size.Limit)) / 4 * 3

	remaining := capacity
	for _, cache := range size.Caches {
		if cache.Limit > remaining {
			return fmt.Errorf("only %s is available to this map's caches, so they will evict before they reach their sizes: "+
				"lower --size, or give the nodes more memory", protocol.FormatSize(capacity))
		}
		remaining -= cache.Limit
	}
	return nil
}
