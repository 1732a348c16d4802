package httpapi

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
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
