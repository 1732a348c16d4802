package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// holders returns the names of the nodes whose copies are in sync.
func (c *Cluster) holders(ctx context.Context) ([]string, error) {
	view, err := c.View(ctx)
	if err != nil || len(view.Maps) == 0 {
		return nil, cmp.Or(err, errors.New("no node has joined yet"))
	}
	return view.Maps[0].InSync, nil
}

// differ says how the positions of the copies differ, or "".
func (c *Cluster) differ(ctx context.Context) (string, error) {
	holders, err := c.holders(ctx)
	if err != nil {
		return "", err
	}
	var at []protocol.Position
	for _, name := range holders {
		hb, err := c.Heartbeat(ctx, name)
		if err != nil {
			return "", err
		}
		if len(hb.Maps) != 1 {
			return name + " has no map", nil
		}
		g := hb.Maps[0]
		if g.Commit.Seq != g.Position.Seq {
			return fmt.Sprintf("%s is at %s and has committed up to %s", name, g.Position, g.Commit), nil
		}
		at = append(at, g.Position)
	}
	if len(slices.Compact(slices.Clone(at))) > 1 {
		return fmt.Sprintf("their positions are %v", at), nil
	}
	return "", nil
}

// Agreed reads every copy that is in sync and returns it. The error says where they
// differ.
func (c *Cluster) Agreed(ctx context.Context) ([]wire.Item, error) {
	holders, err := c.holders(ctx)
	if err != nil {
		return nil, err
	}
	var first []wire.Item
	for i, name := range holders {
		items, err := c.Items(ctx, name)
		if err != nil {
			return nil, err
		}
		if i == 0 {
			first = items
			continue
		}
		if d := difference(first, items); d != "" {
			return nil, fmt.Errorf("%s and %s differ: %s", holders[0], name, d)
		}
	}
	return first, nil
}

// difference describes the first difference of two sorted lists, or is "".
func difference(a, b []wire.Item) string {
	for i := range max(len(a), len(b)) {
		switch {
		case i >= len(a):
			return fmt.Sprintf("only the second has %q", b[i].Key)
		case i >= len(b):
			return fmt.Sprintf("only the first has %q", a[i].Key)
		case a[i].Key != b[i].Key || a[i].ETag != b[i].ETag || text(a[i].Value) != text(b[i].Value) || text(a[i].Base64) != text(b[i].Base64):
			return fmt.Sprintf("%q at %s, %q at %s", a[i].Key, a[i].ETag, b[i].Key, b[i].ETag)
		}
	}
	return ""
}

// text tells a value that is not set from an empty one.
func text(s *string) string {
	if s == nil {
		return "none"
	}
	return "=" + *s
}
