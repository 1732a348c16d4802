package httpapi

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"slices"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
)

// encodedState caches a whole map as JSON at one revision. A revision identifies exactly one state, so the text can
// serve any later read at that revision. Only responses that fit in one chunk are cached.
type encodedState struct {
	id       protocol.MapID
	revision kv.Revision
	data     []byte
}

// getState handles GET for [PathState], returning the whole map.
func (e *exchange) getState() error {
	q, err := parseQuery(e.r, "from", "revision")
	if err != nil {
		return err
	}
	req := &kv.RangeRequest{Map: e.mapID, End: kv.NoEnd}
	if req.Consistency, req.MinRevision, err = parseConsistency(e.r.Header); err != nil {
		return err
	}
	if req.At, err = parseRevision(q["revision"]); err != nil {
		return err
	}
	from, hasFrom := q["from"]
	if hasFrom && from == "" {
		return problem.Errorf(problem.BadRequest, "from is empty: must be primary, standby or a node name")
	}
	read := e.Service.Range
	if hasFrom {
		read = func(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
			return e.Replicas.Range(ctx, from, r)
		}
	}
	return retryIfCompacted(req.At, func() error {
		res, err := e.read(e.r.Context(), read, req)
		if err != nil {
			return err
		}
		return e.sendState(res, req.At)
	})
}

// sendState writes the entries of res as one JSON object and closes res. rev is the requested revision, or 0 for the
// current one.
func (e *exchange) sendState(res *kv.RangeResult, rev kv.Revision) error {
	defer res.Close()
	e.setReplicaHeaders(&res.Header)

	rev = cmp.Or(rev, res.Revision)
	cached := e.stateCache.Load()
	isCached := cached != nil && cached.id == e.mapID && cached.revision == rev
	if isCached && e.charge.TryAdd(quota.Bytes, int64(len(cached.data))) == nil {
		e.sendJSON(cached.data)
		return nil
	}

	out := newJSONWriter(e.w)
	out.writeRaw("{")
	for first := true; ; {
		entries, err := res.Next(e.r.Context())
		if err != nil {
			return out.abort(err)
		}
		if len(entries) == 0 || out.err != nil { // the client may have disconnected
			break
		}

		for _, entry := range entries {
			if !first {
				out.writeRaw(",")
			}
			first = false

			out.writeString(kv.KeyText(entry.Key))
			out.writeRaw(":")
			if utf8.ValidString(entry.Value) {
				out.writeString(entry.Value)
				continue
			}
			out.writeRaw(`{"base64":"`)
			out.writeBase64(entry.Value)
			out.writeRaw(`"}`)
		}
	}
	out.writeRaw("}")

	if text, isComplete := out.buffered(); isComplete {
		e.stateCache.Store(&encodedState{e.mapID, rev, slices.Clone(text)})
	}
	out.finish(jsonContentType)
	return nil
}

// patchState handles PATCH for [PathState]. It puts and deletes several keys in one transaction and responds with the
// whole map.
func (e *exchange) patchState() error {
	if _, err := parseQuery(e.r); err != nil {
		return err
	}
	id, err := parseMultiKeyWrite(e.r)
	if err != nil {
		return err
	}

	body, err := httpx.ReadJSON(e.w, e.r, kv.MaxTxn)
	if err != nil {
		return err
	}
	if len(body) == 0 {
		return problem.Errorf(problem.BadRequest,
			"empty request body: expected a JSON object, for example {\"name\": \"Ada\"}")
	}
	changes, err := kv.ParsePatch(body)
	if err != nil {
		return err
	}

	t := &kv.Txn{Map: e.mapID, ID: id, Then: make([]kv.Op, 0, len(changes))}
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

	// A session read at the write's revision ensures that the response includes the write.
	req := &kv.RangeRequest{Map: e.mapID, End: kv.NoEnd}
	if len(t.Then) > 0 {
		res, err := e.write(t)
		if err != nil {
			return err
		}
		req.Consistency, req.MinRevision = kv.Session, res.Revision
	}

	if prefersMinimal(e.r.Header) {
		e.w.Header().Set("Preference-Applied", preferMinimal)
		e.sendNoContent()
		return nil
	}

	state, err := e.read(e.r.Context(), e.Service.Range, req)
	if err == nil {
		err = e.sendState(state, 0)
	}
	if err != nil && len(t.Then) > 0 {
		e.sendNoContent() // The write was applied, and an error would imply otherwise.
		return nil
	}
	return err
}

const preferMinimal = "return=minimal"

// prefersMinimal reports whether the client prefers a response without a body (RFC 7240).
func prefersMinimal(h http.Header) bool {
	for _, line := range h["Prefer"] {
		for part := range strings.SplitSeq(line, ",") {
			if strings.EqualFold(strings.TrimSpace(part), preferMinimal) {
				return true
			}
		}
	}
	return false
}
