package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// inSyncNodes returns the in-sync set of the first map.
func (c *Cluster) inSyncNodes(ctx context.Context) ([]string, error) {
	status, err := c.Status(ctx)
	if err != nil || len(status.Maps) == 0 {
		return nil, cmp.Or(err, errors.New("no node has joined yet"))
	}
	return status.Maps[0].InSync, nil
}

// comparePositions returns "" if all in-sync replicas are at the same position and have committed up to it. Otherwise
// it describes the difference.
func (c *Cluster) comparePositions(ctx context.Context) (string, error) {
	_, mismatch, err := c.commonPosition(ctx)
	return mismatch, err
}

// commonPosition is like comparePositions, but also returns the position if the replicas agree.
func (c *Cluster) commonPosition(ctx context.Context) (common protocol.Position, mismatch string, err error) {
	nodes, err := c.inSyncNodes(ctx)
	if err != nil {
		return common, "", err
	}
	var positions []protocol.Position
	for _, name := range nodes {
		hb, err := c.Heartbeat(ctx, name)
		if err != nil {
			return common, "", err
		}
		if len(hb.Maps) != 1 {
			return common, name + " has no map", nil
		}
		replica := hb.Maps[0]
		if replica.Commit.Seq != replica.Position.Seq {
			return common, fmt.Sprintf("%s is at %s and has committed up to %s", name, replica.Position, replica.Commit), nil
		}
		common = replica.Position
		positions = append(positions, common)
	}
	if len(slices.Compact(slices.Clone(positions))) > 1 {
		return common, fmt.Sprintf("their positions are %v", positions), nil
	}
	return common, "", nil
}

// ConsistentItems reads every in-sync replica of the default map and returns their common contents. If two replicas
// differ, the error describes the first difference.
//
// A write can land between two reads even after all clients have stopped, because an abandoned request stays queued
// until the monitor or node notices the cancellation. A difference is therefore reported only if the replicas'
// positions did not change during the comparison, or if it persists.
func (c *Cluster) ConsistentItems(ctx context.Context) ([]wire.Item, error) {
	for start := time.Now(); ; {
		before, mismatch, _ := c.commonPosition(ctx)
		items, err := c.compareItems(ctx)
		if err == nil {
			return items, nil
		}
		after, mismatchAfter, _ := c.commonPosition(ctx)
		unchanged := mismatch == "" && mismatchAfter == "" && before == after
		if unchanged || time.Since(start) > time.Minute || wake.Sleep(ctx, pollInterval) != nil {
			return nil, err
		}
	}
}

// compareItems makes a single attempt for ConsistentItems.
func (c *Cluster) compareItems(ctx context.Context) ([]wire.Item, error) {
	nodes, err := c.inSyncNodes(ctx)
	if err != nil {
		return nil, err
	}
	var first []wire.Item
	for i, name := range nodes {
		items, err := c.Items(ctx, name)
		if err != nil {
			return nil, err
		}
		if i == 0 {
			first = items
			continue
		}
		if d := firstDifference(first, items); d != "" {
			return nil, fmt.Errorf("%s and %s differ: %s", nodes[0], name, d)
		}
	}
	return first, nil
}

// firstDifference describes the first difference between two sorted lists. It returns "" if they are equal.
func firstDifference(a, b []wire.Item) string {
	for i := range max(len(a), len(b)) {
		switch {
		case i >= len(a):
			return fmt.Sprintf("only the second has %q", b[i].Key)
		case i >= len(b):
			return fmt.Sprintf("only the first has %q", a[i].Key)
		case a[i].Key != b[i].Key || a[i].ETag != b[i].ETag ||
			optionalText(a[i].Value) != optionalText(b[i].Value) || optionalText(a[i].Base64) != optionalText(b[i].Base64):
			return fmt.Sprintf("%q at %s, %q at %s", a[i].Key, a[i].ETag, b[i].Key, b[i].ETag)
		}
	}
	return ""
}

// optionalText returns a comparable form of s, in which nil differs from the empty string.
func optionalText(s *string) string {
	if s == nil {
		return "none"
	}
	return "=" + *s
}
