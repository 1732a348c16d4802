package uiserver

import (
	"context"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/collection"
	"understudy.example/pkg/problem"
)

const (
	// previewTimeout limits a preview's wait for a slot and all its reads together. A monitor forwards each read to a node.
	previewTimeout = 10 * time.Second
	// maxConcurrentPreviews bounds the memory of previews. Each holds up to 12 MiB of pages, which no quota covers.
	maxConcurrentPreviews = 4
	// maxCellHexBytes limits a binary element, so that it does not dominate the table.
	maxCellHexBytes = 64
)

// Preview is the beginning of a Redis collection or large string.
type Preview struct {
	Columns []string    `json:"columns,omitempty"`
	Rows    [][]Excerpt `json:"rows,omitempty"`
	String  *Excerpt    `json:"string,omitempty"`
	// Groups holds a stream's first consumer groups, and MoreGroups reports whether any were omitted.
	Groups     []ConsumerGroup `json:"groups,omitempty"`
	MoreGroups bool            `json:"more_groups,omitempty"`
	// Error tells why there is no preview. The request still succeeds, so that the user can delete a corrupt key.
	Error string `json:"error,omitempty"`
}

// ConsumerGroup is a [collection.GroupPreview] for the browser.
type ConsumerGroup struct {
	Name    Excerpt `json:"name"`
	Lag     int     `json:"lag"`
	Pending int     `json:"pending"`
}

// preview reads the beginning of the value whose root was read at revision. Permissions cover whole maps, so whoever may
// read a root may read its pages.
func (r staleReader) preview(ctx context.Context, root *kv.Entry, revision kv.Revision) (*Preview, error) {
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()

	select {
	case r.previewSlots <- struct{}{}:
		defer func() { <-r.previewSlots }()
	case <-ctx.Done():
		return nil, problem.Errorf(problem.Overloaded, "too many previews are in progress")
	}

	reader, err := collection.NewReader(root.Key, root.Value, revision, func(key string, at kv.Revision) (string, error) {
		page, err := r.entry(ctx, key, at)
		if page == nil {
			return "", err
		}
		return page.Value, nil
	})
	if err != nil {
		return nil, err
	}

	if reader.IsString() {
		text, err := reader.Text(maxValueBytes)
		if err != nil {
			return nil, err
		}
		return &Preview{String: new(convertExcerpt(text, maxHexBytes))}, nil
	}

	return previewCollection(reader)
}

func previewCollection(reader *collection.Reader) (*Preview, error) {
	table, err := reader.Preview()
	if err != nil {
		return nil, err
	}

	p := &Preview{Columns: table.Columns, Rows: make([][]Excerpt, len(table.Rows))}
	for i, row := range table.Rows {
		for _, cell := range row {
			p.Rows[i] = append(p.Rows[i], convertExcerpt(cell, maxCellHexBytes))
		}
	}

	groups, hasMore, err := reader.Groups()
	if err != nil {
		return nil, err
	}
	p.MoreGroups = hasMore
	for _, g := range groups {
		name := convertExcerpt(g.Name, maxCellHexBytes)
		p.Groups = append(p.Groups, ConsumerGroup{Name: name, Lag: g.Lag, Pending: g.Pending})
	}
	return p, nil
}

// convertExcerpt prepares e for the browser. It shortens data that is shown as hex further, to hexLimit bytes.
func convertExcerpt(e collection.Excerpt, hexLimit int) Excerpt {
	converted := newExcerpt(e.Text, len(e.Text), hexLimit)
	converted.Size = int64(e.Size)
	converted.Truncated = converted.Truncated || e.Truncated
	return converted
}
