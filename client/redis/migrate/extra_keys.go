package migrate

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"understudy.example/pkg/problem"
)

// This file handles the keys that only the target has. After a failed copy, those include the jobs that have since finished
// and the sessions that have since ended, which must not come back.

// eachExtraKey visits the names that only the target has, while their database is selected.
func (c *copier) eachExtraKey(ctx context.Context, visit batchFunc) error {
	sizes, err := c.target.databases(ctx)
	if err != nil {
		return err
	}

	for _, number := range slices.Sorted(maps.Keys(sizes)) {
		list := func(visit batchFunc) error {
			return c.progress.scan(ctx, c.target, "listing", sizes[number], func(ctx context.Context, names []string) error {
				c.progress.addPages(nil)
				return visit(ctx, names)
			})
		}

		switch err = c.selectDatabases(ctx, number); {
		case err == nil:
			err = c.source.findMissing(ctx, list, visit)
		case codeOf(err) == "ERR" && c.target.selected == number: // The source has no such database.
			err = list(visit)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// describeExtraKeys visits the keys that only the target has, except for those that are about to expire.
func (c *copier) describeExtraKeys(ctx context.Context, visit func(*key)) error {
	return c.eachExtraKey(ctx, func(ctx context.Context, names []string) error {
		keys, err := c.target.describe(ctx, names)
		for _, k := range slices.DeleteFunc(keys, isGoneSoon) {
			visit(k)
		}
		return err
	})
}

// rejectExtraKeys returns an error if the user has yet to decide about such keys.
func (c *copier) rejectExtraKeys(ctx context.Context) error {
	if c.mode != Replace {
		return nil
	}

	var extra Findings
	err := c.describeExtraKeys(ctx, func(k *key) { extra.addKey(OnlyInTarget, c.target.selected, k) })
	if err != nil || len(extra) == 0 {
		return err
	}
	return problem.Errorf(problem.Forbidden, "the target has keys that the source lacks (%d in all), such as %s: "+
		"pass --flush to delete them, or --merge to keep them",
		extra[0].Count, strings.Join(extra[0].Examples[:min(3, len(extra[0].Examples))], ", "))
}

func (c *copier) deleteExtraKeys(ctx context.Context) error {
	return c.eachExtraKey(ctx, func(ctx context.Context, names []string) error {
		var commands []command
		for _, name := range names {
			commands = append(commands, command{"DEL", name})
		}

		replies, err := c.target.transact(ctx, commands)
		return cmp.Or(err, firstError(replies))
	})
}

// reportExtraKeys must be called after the keys have been copied.
func (c *copier) reportExtraKeys(ctx context.Context) error {
	return c.describeExtraKeys(ctx, func(k *key) {
		c.result.Warnings.addKey(OnlyInTarget, c.target.selected, k)
		if c.mode != Merge { // The source has deleted the key after it was copied.
			c.result.Skipped.addKey(SourceWritten, c.target.selected, k)
		}
	})
}
