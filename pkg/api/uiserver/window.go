package uiserver

import (
	"context"
	"fmt"
	"net/url"
	"strconv"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
)

// The bytes in a [Window].
const (
	textWindowBytes = 64 << 10
	hexWindowBytes  = 4 << 10
)

// Window is one page of a string, or of one cell of a collection.
type Window struct {
	Excerpt     // Size is that of the whole
	From    int `json:"from"` // Text shows the bytes in [From, To)
	To      int `json:"to"`
	Step    int `json:"step"` // the distance between the offsets of two windows
}

// windowQuery selects a [Window]. See webui.PathData for its parameters.
type windowQuery struct {
	version, readAt      kv.Revision
	rank, column, offset int
	isHex                bool
}

func parseWindowQuery(q url.Values) (windowQuery, error) {
	numbers := map[string]uint64{}
	for name, bits := range map[string]int{"known": 64, "read_at": 64, "rank": 31, "column": 8, "offset": 30} {
		var err error
		if numbers[name], err = strconv.ParseUint(q.Get(name), 10, bits); err != nil {
			return windowQuery{}, problem.Errorf(problem.BadRequest, "invalid %s %s", name, kv.Quote(q.Get(name)))
		}
	}

	return windowQuery{
		version: kv.Revision(numbers["known"]), readAt: kv.Revision(numbers["read_at"]),
		rank: int(numbers["rank"]), column: int(numbers["column"]), offset: int(numbers["offset"]),
		isHex: q.Get("format") == "hex",
	}, nil
}

// openWindow returns a Key that has only a window. It reads the version that the browser has shown, because a rank
// means another element after a write, and because the windows of a value must fit together.
func (r staleReader) openWindow(ctx context.Context, key string, q url.Values) (*Key, error) {
	query, err := parseWindowQuery(q)
	if err != nil {
		return nil, err
	}

	window, err := r.readWindow(ctx, key, query)
	if problem.CodeOf(err) == problem.Compacted {
		return nil, errVersionGone()
	}
	if err != nil {
		return nil, err
	}
	return &Key{Window: window}, nil
}

func errVersionGone() error {
	return problem.Errorf(problem.Compacted, "the key has changed, and this version is no longer stored: open it again")
}

func (r staleReader) readWindow(ctx context.Context, key string, q windowQuery) (window *Window, _ error) {
	// The current state comes first, because it is never compacted.
	root, err := r.entry(ctx, key, 0)
	if err == nil && (root == nil || root.Mod != q.version) {
		root, err = r.entry(ctx, key, q.readAt)
	}
	if err != nil {
		return nil, err
	}
	if root == nil || root.Mod != q.version {
		return nil, errVersionGone()
	}

	err = r.withReader(ctx, root, q.readAt, func(reader *collection.Reader) (err error) {
		if q.isHex {
			window, err = hexWindow(reader, q)
		} else {
			window, err = textWindow(reader, q)
		}
		return err
	})
	return window, err
}

func hexWindow(reader *collection.Reader, q windowQuery) (*Window, error) {
	data, size, err := reader.ReadCell(q.rank, q.column, q.offset, q.offset+hexWindowBytes)
	if err != nil {
		return nil, err
	}

	from := min(q.offset, size)
	excerpt := Excerpt{Size: int64(size), Text: fmt.Sprintf("% x", data), Binary: true}
	return &Window{Excerpt: excerpt, From: from, To: from + len(data), Step: hexWindowBytes}, nil
}

// textWindow moves both ends of the window back to the start of a character, so that adjacent windows still meet.
func textWindow(reader *collection.Reader, q windowQuery) (*Window, error) {
	base := max(0, q.offset-utf8.UTFMax)
	data, size, err := reader.ReadCell(q.rank, q.column, base, q.offset+textWindowBytes+1)
	if err != nil {
		return nil, err
	}

	start := characterStart(data, q.offset-base)
	end := characterStart(data, q.offset-base+textWindowBytes)
	excerpt := Excerpt{Size: int64(size), Text: data[start:end]}
	if !utf8.ValidString(excerpt.Text) {
		excerpt.Text = escape(excerpt.Text)
		excerpt.Binary = true
		excerpt.Escaped = true
	}
	return &Window{Excerpt: excerpt, From: min(base+start, size), To: min(base+end, size), Step: textWindowBytes}, nil
}

// characterStart returns the index of the UTF-8 character that contains byte i, or the text's length if it is shorter.
func characterStart(text string, i int) int {
	if i >= len(text) {
		return len(text)
	}
	for start := i; start >= 0 && i-start < utf8.UTFMax; start-- {
		if utf8.RuneStart(text[start]) {
			return start
		}
	}
	return i
}
