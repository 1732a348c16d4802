package httpapi

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// encoded is a whole map as JSON, the one that was read last. A revision never names two states, so it serves every
// later reader of the same one.
type encoded struct {
	id       protocol.MapID
	revision kv.Revision
	text     []byte
}

func (x *exchange) getState() error {
	q, err := query(x.r, "from", "revision")
	if err != nil {
		return err
	}
	all := &kv.RangeRequest{Map: x.id, End: kv.NoEnd}
	if all.Level, all.Least, err = freshness(x.r.Header); err != nil {
		return err
	}
	if all.At, err = revisionOf(q["revision"]); err != nil {
		return err
	}
	from, named := q["from"]
	if named && from == "" {
		return problem.Errorf(problem.BadRequest, "from is empty: it is primary, standby or the name of a node")
	}
	return present(all.At, func() error {
		var res *kv.RangeResult
		var err error
		if named {
			res, err = x.Replicas.Range(x.r.Context(), from, all)
		} else {
			res, err = x.Service.Range(x.r.Context(), all)
		}
		if err != nil {
			return err
		}
		return x.sendState(res, all.At)
	})
}

// present calls answer, which reads a revision; 0: the present state. If that one is forgotten before anything of it
// was sent, it is called again.
func present(at kv.Revision, answer func() error) error {
	for {
		if err := answer(); at > 0 || problem.CodeOf(err) != problem.Compacted {
			return err
		}
	}
}

// sendState answers with the whole map, as it is or was at an earlier revision.
func (x *exchange) sendState(res *kv.RangeResult, at kv.Revision) error {
	defer res.Close()
	x.stamp(&res.Header)
	at = cmp.Or(at, res.Revision)
	if known := x.state.Load(); known != nil && known.id == x.id && known.revision == at {
		x.sendJSON(known.text)
		return nil
	}
	out := newStream(x.w)
	out.raw("{")
	for first := true; ; {
		entries, err := res.Next(x.r.Context())
		if err != nil {
			return out.broken(err)
		}
		if len(entries) == 0 || out.err != nil { // the client may be gone
			break
		}
		for _, e := range entries {
			if !first {
				out.raw(",")
			}
			first = false
			out.text(kv.KeyText(e.Key))
			out.raw(":")
			if utf8.ValidString(e.Value) {
				out.text(e.Value)
				continue
			}
			out.raw(`{"base64":"`)
			out.base64(e.Value)
			out.raw(`"}`)
		}
	}
	out.raw("}")
	if text, all := out.all(); all {
		x.state.Store(&encoded{x.id, at, slices.Clone(text)})
	}
	out.end(jsonText)
	return nil
}

// patchState sets and deletes several keys at once, and answers with the whole map.
func (x *exchange) patchState() error {
	if _, err := query(x.r); err != nil {
		return err
	}
	if len(x.r.Header[keyIfMatch]) > 0 || len(x.r.Header[keyIfNoneMatch]) > 0 {
		return problem.Errorf(problem.BadRequest, "a condition is for one key: use PUT or DELETE of %sKEY with %s or %s", keyPrefix, keyIfMatch, keyIfNoneMatch)
	}
	id, err := idOf(x.r)
	if err != nil {
		return err
	}
	body, err := x.body(kv.MaxTxn)
	if err != nil {
		return err
	}
	if len(body) == 0 {
		return problem.Errorf(problem.BadRequest, "the body is empty: a JSON object is wanted, for example {\"name\": \"Ada\"}")
	}
	changes, err := kv.ParsePatch(body)
	if err != nil {
		return err
	}
	t := &kv.Txn{Map: x.id, ID: id, Then: make([]kv.Op, 0, len(changes))}
	for _, name := range slices.Sorted(maps.Keys(changes)) {
		key, err := kv.ParseKeyText(name)
		if err != nil {
			return err
		}
		if value := changes[name]; value != nil {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: key, Value: *value})
		} else {
			t.Then = append(t.Then, kv.Op{Kind: kv.OpDelete, Key: key})
		}
	}
	all := &kv.RangeRequest{Map: x.id, End: kv.NoEnd}
	if len(t.Then) > 0 {
		res, err := x.write(t)
		if err != nil {
			return err
		}
		all.Level, all.Least = kv.Session, res.Revision
	}
	if prefersMinimal(x.r.Header) {
		x.w.Header().Set("Preference-Applied", minimal)
		x.done()
		return nil
	}
	state, err := x.Service.Range(x.r.Context(), all)
	if err == nil {
		err = x.sendState(state, 0)
	}
	if err != nil && len(t.Then) > 0 {
		x.done() // it was applied: only the map is missing
		return nil
	}
	return err
}

const minimal = "return=minimal"

// prefersMinimal tells whether the client wants no body (RFC 7240).
func prefersMinimal(h http.Header) bool {
	for _, line := range h["Prefer"] {
		for part := range strings.SplitSeq(line, ",") {
			if strings.EqualFold(strings.TrimSpace(part), minimal) {
				return true
			}
		}
	}
	return false
}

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

// prefixRange returns the range of the keys that begin with a prefix.
func prefixRange(prefix string) (key, end string, err error) {
	if len(prefix) > kv.MaxKey {
		return "", "", problem.Errorf(problem.BadRequest, "prefix has %d bytes: a key has at most %d", len(prefix), kv.MaxKey)
	}
	return prefix, kv.PrefixEnd(prefix), nil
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
