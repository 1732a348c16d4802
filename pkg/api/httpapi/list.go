package httpapi

import (
	"strconv"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// Page size limits.
const (
	defaultPageItems = 100 // if the query sets no limit
	maxPageItems     = 1000
	maxPageBytes     = 4 << 20 // keys and values; the first item is always sent
)

// list handles GET for [PathKeys], returning one page of keys and values.
func (e *exchange) list() error {
	q, err := parseQuery(e.r, "prefix", "delimiter", "after", "limit", "revision")
	if err != nil {
		return err
	}

	page := &kv.RangeRequest{Map: e.mapID, Limit: defaultPageItems}
	if page.Consistency, page.MinRevision, err = parseConsistency(e.r.Header); err != nil {
		return err
	}
	if page.At, err = parseRevision(q["revision"]); err != nil {
		return err
	}
	if page.Key, page.End, err = prefixRange(q["prefix"]); err != nil {
		return err
	}

	if delimiter, ok := q["delimiter"]; ok {
		if delimiter == "" {
			return problem.Errorf(problem.BadRequest, "delimiter is empty: use a separator such as /, or omit the parameter")
		}
		page.Prefix, page.Delimiter = q["prefix"], delimiter
	}

	if q["after"] != "" {
		after, err := kv.ParseKeyText(q["after"])
		if err != nil {
			return err
		}
		page.StartAfter(after)
	}

	if text, ok := q["limit"]; ok {
		page.Limit, err = strconv.Atoi(text)
		if err != nil || page.Limit < 1 || page.Limit > maxPageItems {
			return problem.Errorf(problem.BadRequest, "invalid limit %q: must be a number from 1 to %d", text, maxPageItems)
		}
	}

	return retryIfCompacted(page.At, func() error {
		res, err := e.read(e.r.Context(), e.Service.Range, page)
		if err != nil {
			return err
		}
		defer res.Close()

		e.setReplicaHeaders(&res.Header)
		if page.Delimiter != "" {
			e.sendFolder(page, res)
			return nil
		}
		return e.sendPage(res)
	})
}

// sendPage writes the entries of res, up to [maxPageBytes]. If more keys follow, "next" holds the last key sent, which
// the client passes as "after" to fetch the next page.
func (e *exchange) sendPage(res *kv.RangeResult) error {
	out := newJSONWriter(e.w)
	out.writeRaw(`{"items":[`)
	last, size, count, truncated := "", 0, 0, false
	for !truncated {
		entries, err := res.Next(e.r.Context())
		if err != nil {
			return out.abort(err)
		}
		if len(entries) == 0 || out.err != nil { // the client may have disconnected
			break
		}
		for _, entry := range entries {
			size += len(entry.Key) + len(entry.Value)
			if count > 0 && size > maxPageBytes {
				truncated = true
				break
			}
			if count > 0 {
				out.writeRaw(",")
			}
			out.writeItem(entry)
			last, count = entry.Key, count+1
		}
		last = strings.Clone(last) // A key shares memory with its value.
	}
	out.writeRaw("]")
	if truncated || res.More {
		out.writeRaw(`,"next":`)
		out.writeString(kv.KeyText(last))
	}
	out.writeRaw("}")
	out.finish(jsonContentType)
	return nil
}

// sendFolder is like sendPage for a request with a delimiter, whose response is a single page. It lists the folders in
// "prefixes".
func (e *exchange) sendFolder(request *kv.RangeRequest, res *kv.RangeResult) {
	out := newJSONWriter(e.w)
	out.writeRaw(`{"items":[`)
	var folders []string
	separator := ""
	for _, entry := range res.Entries {
		if folder, ok := request.Folder(entry.Key); ok {
			folders = append(folders, folder)
			continue
		}
		out.writeRaw(separator)
		out.writeItem(entry)
		separator = ","
	}

	out.writeRaw(`],"prefixes":[`)
	for i, folder := range folders {
		if i > 0 {
			out.writeRaw(",")
		}
		out.writeString(kv.KeyText(folder))
	}
	out.writeRaw("]")

	if res.More {
		out.writeRaw(`,"next":`)
		out.writeString(kv.KeyText(res.Entries[len(res.Entries)-1].Key))
	}
	out.writeRaw("}")
	out.finish(jsonContentType)
}
