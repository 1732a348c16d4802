package httpapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
)

// parseKey returns the key in the path: everything after prefix, unescaped once, with slashes and dots preserved. It also
// returns the query, which may contain only the given parameters.
func (e *exchange) parseKey(prefix string, parameters ...string) (key string, query map[string]string, err error) {
	query, err = parseQuery(e.r, parameters...)
	if e.r.URL.ForceQuery {
		err = errors.New("the query is empty")
	}
	if err != nil {
		remedy := "escape a question mark in a key as %3F"
		if given := e.r.URL.Query(); e.r.Method != http.MethodPost && (given.Has("touch") || given.Has("increment")) {
			remedy = "touch and increment require the method POST"
		}
		return "", nil, problem.Errorf(problem.BadRequest, "%s; %s", err, remedy)
	}

	key = e.path[len(prefix):]
	return key, query, kv.CheckKey(key)
}

// getKey handles GET for a key. The response body is the raw value.
func (e *exchange) getKey() error {
	key, query, err := e.parseKey(keyPrefix, "revision")
	if err != nil {
		return err
	}
	match, noneMatch, err := parseConditions(e.r.Header, key)
	if err != nil {
		return err
	}
	q := &kv.RangeRequest{Map: e.mapID, Key: key}
	if q.At, err = parseRevision(query["revision"]); err != nil {
		return err
	}
	if q.Consistency, q.MinRevision, err = parseConsistency(e.r.Header); err != nil {
		return err
	}
	res, err := e.read(e.r.Context(), e.Service.Range, q)
	if err != nil {
		return err
	}
	defer res.Close()
	e.setReplicaHeaders(&res.Header)
	if len(res.Entries) == 0 {
		return kv.NotFound(key)
	}
	entry := res.Entries[0]
	e.setEntryHeaders(entry)
	switch {
	case match != nil && !match.Holds(entry, 0):
		return problem.Errorf(problem.PreconditionFailed,
			"precondition failed for key %s: its ETag is \"%s\"", kv.Quote(key), entry.Mod)
	case noneMatch != nil && !noneMatch.Holds(entry, 0):
		delete(e.w.Header(), "Content-Length")
		e.status = http.StatusNotModified
		e.w.WriteHeader(e.status)
		return nil
	}
	e.writeValue(entry.Value)
	return nil
}

// setEntryHeaders sets the headers for a response whose body is entry's value. This is a hot path, so the ETag and
// length share one string and one slice.
func (e *exchange) setEntryHeaders(entry *kv.Entry) {
	buf := strconv.AppendUint(append(make([]byte, 0, 48), '"'), uint64(entry.Mod), 10)
	buf = append(buf, '"')
	tag := len(buf)
	text := string(strconv.AppendInt(buf, int64(len(entry.Value)), 10))
	values := []string{text[:tag], text[tag:]}
	h := e.w.Header()
	h[headerETag] = values[0:1:1]
	h["Content-Length"] = values[1:2:2]
	h["Content-Type"], h["Cache-Control"] = octetStream, noCache
}

// writeValue writes the body that [exchange.setEntryHeaders] has announced.
func (e *exchange) writeValue(value string) {
	_, _ = io.WriteString(httpx.ResponseBodyWriter(e.w, len(value)), value) // the client may have disconnected
}

// getTTL handles GET for a key's remaining TTL, which it rounds down to seconds. The TTL changes while the key's ETag does
// not, so it is a separate resource that must not be cached.
func (e *exchange) getTTL() error {
	key, _, err := e.parseKey(ttlPrefix)
	if err != nil {
		return err
	}
	res, err := kv.ReadTTL(e.r.Context(), e.Service, e.mapID, key)
	if err != nil {
		return err
	}

	body := "{}"
	if res.Expires {
		body = fmt.Sprintf(`{"ttl":"%ds"}`, res.Remaining/time.Second)
	}

	e.setReplicaHeaders(&res.Header)
	h := e.w.Header()
	h["Content-Type"], h["Cache-Control"] = jsonContentType, noStore
	_, _ = io.WriteString(e.w, body) // the client may have disconnected
	return nil
}

// putKey handles PUT for a key. The request body is the new value.
func (e *exchange) putKey() error {
	t, query, err := e.keyTxn(kv.OpPut, "ttl")
	if err != nil {
		return err
	}

	op := &t.Then[0]
	op.KeepLease = query["ttl"] == "keep"
	if ttl, ok := query["ttl"]; ok && !op.KeepLease {
		if op.TTL, err = kv.ParseTTL(ttl); err != nil {
			return err
		}
	}

	if e.r.Header.Get("Content-Range") != "" {
		return problem.Errorf(problem.BadRequest, "Content-Range is not supported: write the whole value")
	}
	value, err := httpx.ReadBody(e.w, e.r, kv.MaxValue, nil)
	if err != nil {
		return err
	}
	op.Value = string(value)
	e.charge.ShrinkTo(quota.Bytes, 2*int64(len(value))) // Keep quota for the copy, and its encoding if forwarded.
	if _, err := e.write(t); err != nil {
		return err
	}
	e.w.Header()[headerETag] = e.headerValue(e.etag)
	e.sendNoContent()
	return nil
}

// postKey handles POST for a key, which increments or touches it. The response has the form of a GET.
func (e *exchange) postKey() error {
	t, query, err := e.keyTxn(kv.OpPut, "increment", "ttl", "touch")
	if err != nil {
		return err
	}

	_, isIncrement := query["increment"]
	_, isTouch := query["touch"]
	switch {
	case !isIncrement && !isTouch:
		return problem.Errorf(problem.BadRequest, "POST requires ?increment=1 or ?touch=30m: use PUT to set a value")
	case isTouch && len(query) > 1:
		return problem.Errorf(problem.BadRequest, "touch cannot be combined with increment or ttl: use ?touch=30m alone")
	}

	if e.r.ContentLength != 0 { // A chunked body may still be empty.
		body, err := httpx.ReadBody(e.w, e.r, kv.MaxValue, nil)
		if err != nil {
			return err
		}
		if len(body) > 0 {
			return problem.Errorf(problem.BadRequest, "increment and touch take no request body: use PUT to set a value")
		}
	}

	if isTouch {
		return e.touchKey(t, query["touch"])
	}
	return e.incrementKey(t, query)
}

// incrementKey turns the put in t into an increment, and responds with the sum.
func (e *exchange) incrementKey(t *kv.Txn, query map[string]string) (err error) {
	e.operation = "increment"
	op := &t.Then[0]
	op.Increment = true
	op.Value = query["increment"]
	if ttl, ok := query["ttl"]; ok {
		if op.TTL, err = kv.ParseTTL(ttl); err != nil {
			return err
		}
	}

	res, err := e.write(t)
	if err != nil {
		return err
	}

	sum := strconv.FormatInt(res.Op(0).Number, 10)
	e.setEntryHeaders(&kv.Entry{Value: sum, Mod: res.Revision})
	e.writeValue(sum)
	return nil
}

// touchKey turns the put in t into a touch, and responds with the key's value.
func (e *exchange) touchKey(t *kv.Txn, ttl string) (err error) {
	e.operation = "touch"
	op := &t.Then[0]
	op.KeepValue, op.Prev = true, true
	if op.TTL, err = kv.ParseTTL(ttl); err != nil {
		return err
	}

	res, err := e.write(t)
	if err != nil {
		return err
	}

	// Read the key again if the deduplication cache did not retain it, or if its value must first wait for memory.
	page := &kv.RangeResult{Entries: res.Op(0).Entries}
	e.pages = pageQuota{charge: e.charge}
	if len(page.Entries) == 0 || e.pages.Charge(page) > 0 {
		page, err = e.read(e.r.Context(), e.Service.Range, &kv.RangeRequest{Map: e.mapID, Key: op.Key})
		if err != nil {
			return err
		}
		defer page.Close()
		e.setReplicaHeaders(&page.Header)
	}
	if len(page.Entries) == 0 {
		return kv.NotFound(op.Key)
	}

	e.setEntryHeaders(page.Entries[0])
	e.writeValue(page.Entries[0].Value)
	return nil
}

// deleteKey handles DELETE for a key. It fails if the key does not exist.
func (e *exchange) deleteKey() error {
	t, _, err := e.keyTxn(kv.OpDelete)
	if err != nil {
		return err
	}
	res, err := e.write(t)
	if err != nil {
		return err
	}
	if res.Op(0).Count == 0 {
		return kv.NotFound(t.Then[0].Key)
	}
	e.sendNoContent()
	return nil
}

// keyTxn returns a transaction with the request's conditions and one operation on its key, and the query, which may
// contain only the given parameters.
func (e *exchange) keyTxn(kind kv.OpKind, parameters ...string) (t *kv.Txn, query map[string]string, err error) {
	key, query, err := e.parseKey(keyPrefix, parameters...)
	if err != nil {
		return nil, nil, err
	}
	match, noneMatch, err := parseConditions(e.r.Header, key)
	if err != nil {
		return nil, nil, err
	}
	id, err := parseWriteID(e.r)
	if err != nil {
		return nil, nil, err
	}

	// Allocate the transaction and its operation together.
	alloc := &struct {
		txn kv.Txn
		op  [1]kv.Op
	}{op: [1]kv.Op{{Kind: kind, Key: key}}}
	alloc.txn = kv.Txn{Map: e.mapID, ID: id, If: nonNilConditions(match, noneMatch), Then: alloc.op[:]}
	return &alloc.txn, query, nil
}

const (
	headerIfMatch     = "If-Match"
	headerIfNoneMatch = "If-None-Match"

	// maxTags is the maximum number of ETags in a conditional header.
	maxTags = 100
)

// parseConditions returns the conditions for If-Match and If-None-Match (RFC 9110, section 13.1), or nil for an absent
// header. An entry's ETag is its quoted modification revision.
func parseConditions(h http.Header, key string) (match, noneMatch *kv.Cond, err error) {
	// If-Match uses strong comparison, so a weak tag never matches.
	match, err = parseTags(h, headerIfMatch, key, false)
	if err != nil {
		return nil, nil, err
	}
	noneMatch, err = parseTags(h, headerIfNoneMatch, key, true)
	return match, noneMatch, err
}

// nonNilConditions returns the non-nil conditions.
func nonNilConditions(conds ...*kv.Cond) (out []kv.Cond) {
	for _, c := range conds {
		if c != nil {
			out = append(out, *c)
		}
	}
	return out
}

// parseTags returns the condition for a header containing "*" or a list of entity tags, or nil if the header is absent.
// It skips tags that no entry can have, and weak tags unless weak is set. If no tag remains, no entry matches.
func parseTags(h http.Header, name, key string, weak bool) (*kv.Cond, error) {
	values, ok := h[name]
	if !ok {
		return nil, nil
	}
	negate := name == headerIfNoneMatch
	rest := strings.TrimSpace(strings.Join(values, ","))
	if rest == "*" {
		c := kv.Exists(key)
		if negate {
			c = kv.Absent(key)
		}
		return &c, nil
	}
	c := &kv.Cond{Key: key, Target: kv.TargetMod, Operator: kv.Equal}
	if negate {
		c.Operator = kv.NotEqual
	}
	for n := 0; rest != ""; n++ {
		if n == maxTags {
			return nil, problem.Errorf(problem.BadRequest, "%s lists more than %d ETags", name, maxTags)
		}
		tag, isWeak, after, ok := cutTag(rest)
		if !ok {
			return nil, invalidTagsError(name, values)
		}
		if rev, err := kv.ParseRevision(tag); err == nil && rev > 0 && (weak || !isWeak) {
			c.Numbers = append(c.Numbers, uint64(rev))
		}
		rest = strings.TrimLeft(after, " \t")
		if rest != "" && rest[0] != ',' {
			return nil, invalidTagsError(name, values)
		}
		rest = strings.TrimLeft(rest, ", \t")
	}
	return c, nil
}

func invalidTagsError(name string, values []string) error {
	text := strings.Join(values, ",")
	return problem.Errorf(problem.BadRequest,
		"invalid %s %s: must be * or a list of double-quoted ETags, for example \"1042\"", name, kv.Quote(text))
}

// cutTag parses the entity tag at the start of s.
func cutTag(s string) (tag string, weak bool, rest string, ok bool) {
	s, weak = strings.CutPrefix(s, "W/")
	s, ok = strings.CutPrefix(s, `"`)
	if !ok {
		return "", weak, "", false
	}
	tag, rest, ok = strings.Cut(s, `"`)
	return tag, weak, rest, ok
}

// etag formats a revision as a quoted entity tag.
func etag(r kv.Revision) string {
	var text [24]byte
	return string(append(strconv.AppendUint(append(text[:0], '"'), uint64(r), 10), '"'))
}
