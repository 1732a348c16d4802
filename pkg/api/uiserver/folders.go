package uiserver

import (
	"context"
	"strings"

	"understudy.example/pkg/kv"
)

// subfolder is a listed folder whose keys are yet to be counted.
type subfolder struct {
	row int    // index in [Data.Rows]
	key string // stored prefix
}

// folderRow returns the row of the subfolder with the stored prefix key. parent is the listed folder within the database.
// If the keys cannot be counted before ctx is done, the row has no count.
func (r staleReader) folderRow(ctx context.Context, key, databasePrefix, parent, delimiter string) Row {
	count, first, _ := r.count(ctx, key, kv.PrefixEnd(key))
	first = strings.TrimPrefix(first, key)

	// A bare delimiter tells the user nothing, so it is merged with its only subfolder, as in Django's ":1:".
	target := key
	if level, rest, ok := strings.Cut(first, delimiter); ok && key == databasePrefix+parent+delimiter {
		// Comparing two counts instead would make the name flicker while keys are written.
		subfolder := key + level + delimiter
		if others, err := r.names(ctx, "", kv.PrefixEnd(subfolder), kv.PrefixEnd(key), 1); err == nil && len(others) == 0 {
			target = subfolder
			first = rest
		}
	}

	prefix := strings.TrimPrefix(target, databasePrefix)
	row := Row{
		Key: kv.KeyText(key), Name: kv.KeyText(strings.TrimPrefix(prefix, parent)),
		Folder: true, Prefix: kv.KeyText(prefix), Count: count,
	}
	if first != "" {
		row.FirstKey = nameExcerpt(first)
	}
	return row
}

// nameExcerpt returns the beginning of a name, encoded with [kv.KeyText]. It does not cut a character in two, which
// would be displayed as invalid bytes.
func nameExcerpt(name string) *Excerpt {
	end := len(name)
	for i := range name {
		if i >= maxPreviewBytes {
			end = i
			break
		}
	}
	return &Excerpt{Size: int64(len(name)), Text: kv.KeyText(name[:end]), Truncated: end < len(name)}
}

// count returns the number of keys in the range [start, end), and the first one. It reads only that key, because a
// replica counts a range by the ranks of its ends.
func (r staleReader) count(ctx context.Context, start, end string) (count int, first string, _ error) {
	if err := ctx.Err(); err != nil {
		return 0, "", err
	}

	res, err := r.Range(ctx, &kv.RangeRequest{
		Map: r.id, Key: start, End: end, Limit: 1, KeysOnly: true, Consistency: kv.Stale, Uncounted: true,
	})
	if err != nil {
		return 0, "", err
	}
	defer res.Close()

	if len(res.Entries) == 0 {
		return 0, "", nil
	}
	return res.Count, strings.Clone(res.Entries[0].Key), nil
}
