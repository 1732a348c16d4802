package httpapi

import (
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/web"
)

// parseKey returns the key in the path: everything after [keyPrefix], unescaped once, with slashes and dots preserved.
// The query may contain only parameter, whose value is returned, or "" if it is absent.
func (e *exchange) parseKey(parameter string) (key, value string, err error) {
	q, err := parseQuery(e.r, parameter)
	if err != nil || e.r.URL.ForceQuery {
		return "", "", problem.Errorf(problem.BadRequest,
			"the only valid query parameter is %s; escape a question mark in a key as %%3F", parameter)
	}
	key = e.path[len(keyPrefix):]
	return key, q[parameter], kv.CheckKey(key)
}

// getKey handles GET for a key. The response body is the raw value.
func (e *exchange) getKey() error {
	key, at, err := e.parseKey("revision")
	if err != nil {
		return err
	}
	match, noneMatch, err := parseConditions(e.r.Header, key)
	if err != nil {
		return err
	}
	q := &kv.RangeRequest{Map: e.mapID, Key: key}
	if q.At, err = parseRevision(at); err != nil {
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
		return keyNotFound(key)
	}
	entry := res.Entries[0]
	e.setEntryHeaders(entry)
	switch {
	case match != nil && !match.Holds(entry):
		return problem.Errorf(problem.PreconditionFailed,
			"precondition failed for key %s: its ETag is \"%s\"", kv.Quote(key), entry.Mod)
	case noneMatch != nil && !noneMatch.Holds(entry):
		delete(e.w.Header(), "Content-Length")
		e.status = http.StatusNotModified
		e.w.WriteHeader(e.status)
		return nil
	}
	_, _ = io.WriteString(web.ResponseBodyWriter(e.w, len(entry.Value)), entry.Value) // the client may have disconnected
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

func keyNotFound(key string) error {
	return problem.Errorf(problem.NotFound, "key %s not found", kv.Quote(key))
}

// putKey handles PUT for a key. The request body is the new value.
func (e *exchange) putKey() error {
	t, err := e.keyTxn()
	if err != nil {
		return err
	}
	if e.r.Header.Get("Content-Range") != "" {
		return problem.Errorf(problem.BadRequest, "Content-Range is not supported: write the whole value")
	}
	value, err := web.ReadBody(e.w, e.r, kv.MaxValue, nil)
	if err != nil {
		return err
	}
	t.Then[0].Kind, t.Then[0].Value = kv.OpPut, string(value)
	e.charge.ShrinkTo(quota.Bytes, 2*int64(len(value))) // Keep quota for the copy, and its encoding if forwarded.
	if _, err := e.write(t); err != nil {
		return err
	}
	e.w.Header()[headerETag] = e.headerValue(e.etag)
	e.sendNoContent()
	return nil
}

// deleteKey handles DELETE for a key. It fails if the key does not exist.
func (e *exchange) deleteKey() error {
	t, err := e.keyTxn()
	if err != nil {
		return err
	}
	t.Then[0].Kind = kv.OpDelete
	res, err := e.write(t)
	if err != nil {
		return err
	}
	if res.Op(0).Count == 0 {
		return keyNotFound(t.Then[0].Key)
	}
	e.sendNoContent()
	return nil
}

// keyTxn returns a transaction with the request's conditions and one operation on its key. The caller sets the
// operation's kind.
func (e *exchange) keyTxn() (*kv.Txn, error) {
	key, ttl, err := e.parseKey("ttl")
	if err != nil {
		return nil, err
	}
	match, noneMatch, err := parseConditions(e.r.Header, key)
	if err != nil {
		return nil, err
	}
	id, err := parseWriteID(e.r)
	if err != nil {
		return nil, err
	}
	// Allocate the transaction and its operation together.
	alloc := &struct {
		txn kv.Txn
		op  [1]kv.Op
	}{op: [1]kv.Op{{Key: key}}}
	t := &alloc.txn
	t.Map, t.ID, t.If, t.Then = e.mapID, id, nonNilConditions(match, noneMatch), alloc.op[:]
	if ttl != "" {
		t.Then[0].TTL, err = time.ParseDuration(ttl)
		if err != nil || t.Then[0].TTL == 0 || e.r.Method != http.MethodPut {
			return nil, problem.Errorf(problem.BadRequest,
				"invalid ttl %q: requires PUT and whole seconds such as 30s or 10m, at most %ds", ttl, kv.MaxTTL/time.Second)
		}
	}
	return t, nil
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
