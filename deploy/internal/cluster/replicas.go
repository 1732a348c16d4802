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
	view, err := c.View(ctx)
	if err != nil || len(view.Maps) == 0 {
		return nil, cmp.Or(err, errors.New("no node has joined yet"))
	}
	return view.Maps[0].InSync, nil
}

// comparePositions returns "" if all in-sync copies have the same position and have committed up to it. Otherwise
// it describes the difference.
func (c *Cluster) comparePositions(ctx context.Context) (string, error) {
	_, why, err := c.commonPosition(ctx)
	return why, err
}

// commonPosition is comparePositions, and also returns the position if there is no difference.
func (c *Cluster) commonPosition(ctx context.Context) (common protocol.Position, why string, err error) {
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

// AgreedItems reads every in-sync copy of the default map, and returns their common content. If two copies differ,
// the error names the first difference.
//
// A write can arrive between two reads although all clients have stopped: one whose client gave up still waits at a
// monitor or node, until that has noticed. So a difference counts only if the copies stood still meanwhile, or if it
// lasts.
func (c *Cluster) AgreedItems(ctx context.Context) ([]wire.Item, error) {
	for began := time.Now(); ; {
		before, why, _ := c.commonPosition(ctx)
		items, err := c.compareItems(ctx)
		if err == nil {
			return items, nil
		}
		after, whyAfter, _ := c.commonPosition(ctx)
		stoodStill := why == "" && whyAfter == "" && before == after
		if stoodStill || time.Since(began) > time.Minute || wake.Sleep(ctx, pollInterval) != nil {
			return nil, err
		}
	}
}

// compareItems is one attempt of AgreedItems.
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
		if d := difference(first, items); d != "" {
			return nil, fmt.Errorf("%s and %s differ: %s", nodes[0], name, d)
		}
	}
	return first, nil
}

// difference describes the first difference between two sorted lists. It returns "" if they are equal.
func difference(a, b []wire.Item) string {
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
