package httpapi

import (
	"strconv"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Limits of a page of keys.
const (
	defaultPage = 100     // items, if the query names no limit
	maxPage     = 1000    // items
	maxPageSize = 4 << 20 // bytes of keys and values, unless the first item alone has more
)

// list answers with a page of keys.
func (x *exchange) list() error {
	q, err := query(x.r, "prefix", "after", "limit", "revision")
	if err != nil {
		return err
	}
	page := &kv.RangeRequest{Map: x.id, Limit: defaultPage}
	if page.Level, page.Least, err = freshness(x.r.Header); err != nil {
		return err
	}
	if page.At, err = revisionOf(q["revision"]); err != nil {
		return err
	}
	if page.Key, page.End, err = prefixRange(q["prefix"]); err != nil {
		return err
	}
	if q["after"] != "" {
		after, err := kv.ParseKeyText(q["after"])
		if err != nil {
			return err
		}
		page.Key = max(page.Key, after+"\x00")
		if page.End != kv.NoEnd {
			page.Key = min(page.Key, page.End) // behind the last key there is nothing
		}
	}
	if text, ok := q["limit"]; ok {
		if page.Limit, err = strconv.Atoi(text); err != nil || page.Limit < 1 || page.Limit > maxPage {
			return problem.Errorf(problem.BadRequest, "limit is %q: it is a number from 1 to %d", text, maxPage)
		}
	}
	return present(page.At, func() error {
		res, err := x.Service.Range(x.r.Context(), page)
		if err != nil {
			return err
		}
		defer res.Close()
		x.stamp(&res.Header)
		return x.sendPage(res)
	})
}

func (x *exchange) sendPage(res *kv.RangeResult) error {
	out := newStream(x.w)
	out.raw(`{"items":[`)
	last, size, count, cut := "", 0, 0, false
	for !cut {
		entries, err := res.Next(x.r.Context())
		if err != nil {
			return out.broken(err)
		}
		if len(entries) == 0 || out.err != nil { // the client may be gone
			break
		}
		for _, e := range entries {
			if size += len(e.Key) + len(e.Value); count > 0 && size > maxPageSize {
				cut = true
				break
			}
			if count > 0 {
				out.raw(",")
			}
			out.item(e)
			last, count = e.Key, count+1
		}
	}
	out.raw("]")
	if cut || res.More {
		out.raw(`,"next":`)
		out.text(kv.KeyText(last))
	}
	out.raw("}")
	out.end(jsonText)
	return nil
}
