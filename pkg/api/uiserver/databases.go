package uiserver

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

// keyRange contains only clients' keys of one database.
type keyRange struct {
	database   int
	start, end string
}

// databaseRanges returns the ranges that may have clients' keys, by database. isRedis reports whether the Redis layer has
// stored something under its prefix.
func (r staleReader) databaseRanges(ctx context.Context) (ranges []keyRange, isRedis bool, _ error) {
	const reserved = redisformat.ReservedPrefix

	folders, err := r.names(ctx, reserved, reserved, kv.PrefixEnd(reserved), maxRows)
	if err != nil {
		return nil, false, err
	}

	// The keys of database 0 are on both sides of the reserved prefix.
	ranges = []keyRange{{0, "", reserved}, {0, kv.PrefixEnd(reserved), kv.NoEnd}}
	for number := 1; number < redisformat.NumDatabases; number++ {
		if folder := redisformat.DatabaseFolder(number); slices.Contains(folders, string(folder)) {
			ranges = append(ranges, keyRange{number, folder.KeyPrefix(), kv.PrefixEnd(folder.KeyPrefix())})
		}
	}
	return ranges, len(folders) > 0, nil
}

// databases returns the Redis databases that have keys, in order. It returns none unless the Redis layer has stored
// something under its prefix, because database 0 alone looks like any other map.
func (r staleReader) databases(ctx context.Context) (numbers []int, _ error) {
	ranges, isRedis, err := r.databaseRanges(ctx)
	if err != nil || !isRedis {
		return nil, err
	}

	for _, keys := range ranges {
		first, err := r.names(ctx, "", keys.start, keys.end, 1)
		if err != nil {
			return nil, err
		}
		if len(first) > 0 {
			numbers = append(numbers, keys.database)
		}
	}
	return slices.Compact(numbers), nil
}

// keyCounts counts each database's keys. Its cost does not depend on their number; see [staleReader.count].
func (r staleReader) keyCounts(ctx context.Context) ([]int, error) {
	ctx, cancel := context.WithTimeout(ctx, detailTimeout)
	defer cancel()

	ranges, _, err := r.databaseRanges(ctx)
	if err != nil {
		return nil, err
	}

	counts := make([]int, redisformat.NumDatabases)
	for _, keys := range ranges {
		count, _, err := r.count(ctx, keys.start, keys.end)
		if err != nil {
			return nil, err
		}
		counts[keys.database] += count
	}
	return counts, nil
}

// names returns up to limit keys and subfolders of folder in the range [start, end).
func (r staleReader) names(ctx context.Context, folder, start, end string, limit int) (names []string, _ error) {
	res, err := r.Range(ctx, &kv.RangeRequest{
		Map: r.id, Key: start, End: end, Limit: limit, Prefix: folder, Delimiter: slash,
		KeysOnly: true, Consistency: kv.Stale, Uncounted: true,
	})
	if err != nil {
		return nil, err
	}
	defer res.Close()

	for _, e := range res.Entries {
		names = append(names, e.Key)
	}
	return names, nil
}

// chooseDatabase returns the requested database. The default is that of the open key, or else the first that has keys.
func chooseDatabase(requested, openKey string, databases []int) (int, error) {
	if requested != "" {
		number, err := strconv.Atoi(requested)
		if err != nil || number < 0 || number >= redisformat.NumDatabases {
			return 0, problem.Errorf(problem.BadRequest, "invalid database: use 0 to %d", redisformat.NumDatabases-1)
		}
		return number, nil
	}

	for _, number := range databases {
		if openKey == "" || redisformat.FolderOf(openKey) == redisformat.DatabaseFolder(number) {
			return number, nil
		}
	}
	return 0, nil
}

// chooseDelimiter returns the requested delimiter. The default is a colon for Redis data, and otherwise a slash.
func (r staleReader) chooseDelimiter(ctx context.Context, requested string, databases []int) (string, error) {
	switch {
	case requested == slash || requested == colon:
		return requested, nil
	case requested != "":
		return "", problem.Errorf(problem.BadRequest, "unsupported delimiter: use %q or %q", slash, colon)
	case len(databases) > 0:
		return colon, nil
	}

	// Only their names reveal that strings in database 0, such as sessions, come from a Redis client.
	names, err := r.names(ctx, "", "", kv.NoEnd, maxRows)
	if err != nil {
		return "", err
	}

	var withColon, folders int
	for _, name := range names {
		if strings.Contains(name, colon) {
			withColon++
		} else if strings.HasSuffix(name, slash) {
			folders++
		}
	}
	if withColon > folders {
		return colon, nil
	}
	return slash, nil
}
