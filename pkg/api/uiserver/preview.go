package uiserver

import (
	"context"
	"net/url"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
)

const (
	// previewTimeout limits a preview's wait for a slot and all its reads together. A monitor forwards each read to a node.
	previewTimeout = 10 * time.Second
	// maxConcurrentPreviews bounds the memory of previews. Each holds up to 12 MiB of pages, which no quota covers.
	maxConcurrentPreviews = 4
	// maxCellHexBytes limits a binary element, so that it does not dominate the table.
	maxCellHexBytes = 64
)

// Preview is a page of a Redis collection, or the beginning of a large string.
type Preview struct {
	Columns []string    `json:"columns,omitempty"`
	Rows    [][]Excerpt `json:"rows,omitempty"`
	String  *Excerpt    `json:"string,omitempty"`
	Page    *Page       `json:"page,omitempty"`
	// Groups holds a stream's first consumer groups, and MoreGroups reports whether any were omitted.
	Groups     []ConsumerGroup `json:"groups,omitempty"`
	MoreGroups bool            `json:"more_groups,omitempty"`
	// Error tells why there is no preview. The request still succeeds, so that the user can delete a corrupt key.
	Error string `json:"error,omitempty"`
}

// Page locates the rows of a [Preview] in their collection.
type Page struct {
	Ranks []int  `json:"ranks,omitempty"` // of each row
	Start string `json:"start"`           // the cursor before the rows
	End   string `json:"end"`             // the cursor after them
}

// ConsumerGroup is a [collection.GroupPreview] for the browser.
type ConsumerGroup struct {
	Name    Excerpt `json:"name"`
	Lag     int     `json:"lag"`
	Pending int     `json:"pending"`
}

// selection determines the rows of a [Preview].
type selection struct {
	lookup     string // if set, the only element
	cursor     collection.Cursor
	isBackward bool
}

func parseSelection(q url.Values) (selection, error) {
	cursor, err := collection.ParseCursor(q.Get("cursor"))
	return selection{lookup: q.Get("lookup"), cursor: cursor, isBackward: q.Has("backward")}, err
}

// read returns the selected rows. A name that does not exist as typed is retried with its escapes resolved, because a
// text field cannot hold every byte.
func (s selection) read(reader *collection.Reader) (*collection.Preview, error) {
	if s.lookup == "" {
		return reader.PreviewAt(s.cursor, s.isBackward)
	}

	table, err := reader.Lookup(s.lookup)
	if err != nil || len(table.Rows) > 0 {
		return table, err
	}
	if name := unescape(s.lookup); name != s.lookup {
		return reader.Lookup(name)
	}
	return table, nil
}

// preview reads a part of the value whose root was read at revision.
func (r staleReader) preview(ctx context.Context, root *kv.Entry, revision kv.Revision, s selection) (*Preview, error) {
	var p *Preview
	err := r.withReader(ctx, root, revision, func(reader *collection.Reader) (err error) {
		if reader.IsString() {
			p, err = previewString(reader)
		} else {
			p, err = previewCollection(reader, s)
		}
		return err
	})
	return p, err
}

// withReader calls read with a reader for the value whose root was read at revision, once a slot is free. Permissions
// cover whole maps, so whoever may read a root may read its pages.
func (r staleReader) withReader(
	ctx context.Context, root *kv.Entry, revision kv.Revision, read func(*collection.Reader) error,
) error {
	ctx, cancel := context.WithTimeout(ctx, previewTimeout)
	defer cancel()

	select {
	case r.previewSlots <- struct{}{}:
		defer func() { <-r.previewSlots }()
	case <-ctx.Done():
		return problem.Errorf(problem.Overloaded, "too many previews are in progress")
	}

	reader, err := collection.NewReader(root.Key, root.Value, revision, func(key string, at kv.Revision) (string, error) {
		page, err := r.entry(ctx, key, at)
		if page == nil {
			return "", err
		}
		return page.Value, nil
	})
	if err != nil {
		return err
	}
	return read(reader)
}

func previewString(reader *collection.Reader) (*Preview, error) {
	text, err := reader.Text(maxValueBytes)
	if err != nil {
		return nil, err
	}
	return &Preview{String: new(convertExcerpt(text, maxHexBytes))}, nil
}

func previewCollection(reader *collection.Reader, s selection) (*Preview, error) {
	table, err := s.read(reader)
	if err != nil {
		return nil, err
	}

	p := &Preview{
		Columns: table.Columns, Rows: make([][]Excerpt, len(table.Rows)),
		Page: &Page{Ranks: table.Ranks, Start: table.Start.String(), End: table.End.String()},
	}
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
