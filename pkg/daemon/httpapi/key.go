package httpapi

import (
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

// key returns the key that the path names: whatever follows the prefix, unescaped once,
// slashes and dots as they are. It returns the value of the only parameter that the query may have,
// or "".
func (x *exchange) key(parameter string) (key, value string, err error) {
	q, err := query(x.r, parameter)
	if err != nil || x.r.URL.ForceQuery {
		return "", "", problem.Errorf(problem.BadRequest, "the query can only have %s; a question mark in a key is written %%3F", parameter)
	}
	key = x.path[len(keyPrefix):]
	return key, q[parameter], kv.CheckKey(key)
}

func (x *exchange) getKey() error {
	key, at, err := x.key("revision")
	if err != nil {
		return err
	}
	match, noneMatch, err := conditions(x.r.Header, key)
	if err != nil {
		return err
	}
	q := &kv.RangeRequest{Map: x.id, Key: key}
	if q.At, err = revisionOf(at); err != nil {
		return err
	}
	if q.Level, q.Least, err = freshness(x.r.Header); err != nil {
		return err
	}
	res, err := x.Service.Range(x.r.Context(), q)
	if err != nil {
		return err
	}
	defer res.Close()
	x.stamp(&res.Header)
	if len(res.Entries) == 0 {
		return missing(key)
	}
	e := res.Entries[0]
	x.stampEntry(e)
	switch {
	case match != nil && !match.Holds(e):
		return problem.Errorf(problem.PreconditionFailed, "key %s has the ETag \"%s\", which the condition excludes", kv.Quote(key), e.Mod)
	case noneMatch != nil && !noneMatch.Holds(e):
		delete(x.w.Header(), "Content-Length")
		x.status = http.StatusNotModified
		x.w.WriteHeader(x.status)
		return nil
	}
	_, _ = io.WriteString(web.Answer(x.w, len(e.Value)), e.Value) // the client may be gone
	return nil
}

// stampEntry writes the headers of an answer with an entry. Their values share one string
// and one slice, since this is the path of every read.
func (x *exchange) stampEntry(e *kv.Entry) {
	buf := strconv.AppendUint(append(make([]byte, 0, 48), '"'), uint64(e.Mod), 10)
	buf = append(buf, '"')
	tag := len(buf)
	text := string(strconv.AppendInt(buf, int64(len(e.Value)), 10))
	values := []string{text[:tag], text[tag:]}
	h := x.w.Header()
	h[keyETag] = values[0:1:1]
	h["Content-Length"] = values[1:2:2]
	h["Content-Type"], h["Cache-Control"] = octetStream, noCache
}

func missing(key string) error {
	return problem.Errorf(problem.NotFound, "there is no key %s", kv.Quote(key))
}

func (x *exchange) putKey() error {
	t, err := x.keyTxn()
	if err != nil {
		return err
	}
	if x.r.Header.Get("Content-Range") != "" {
		return problem.Errorf(problem.BadRequest, "a value is written as a whole: Content-Range is not supported")
	}
	value, err := x.body(kv.MaxValue)
	if err != nil {
		return err
	}
	t.Then[0].Kind, t.Then[0].Value = kv.OpPut, string(value)
	if _, err := x.write(t); err != nil {
		return err
	}
	x.w.Header()[keyETag] = x.value(x.tag)
	x.done()
	return nil
}

func (x *exchange) deleteKey() error {
	t, err := x.keyTxn()
	if err != nil {
		return err
	}
	t.Then[0].Kind = kv.OpDelete
	res, err := x.write(t)
	if err != nil {
		return err
	}
	if res.Op(0).Count == 0 {
		return missing(t.Then[0].Key)
	}
	x.done()
	return nil
}

// keyTxn returns a transaction with one operation on the key, whose kind is to be filled in.
func (x *exchange) keyTxn() (*kv.Txn, error) {
	key, ttl, err := x.key("ttl")
	if err != nil {
		return nil, err
	}
	match, noneMatch, err := conditions(x.r.Header, key)
	if err != nil {
		return nil, err
	}
	id, err := idOf(x.r)
	if err != nil {
		return nil, err
	}
	one := &struct {
		txn kv.Txn
		op  [1]kv.Op
	}{op: [1]kv.Op{{Key: key}}}
	t := &one.txn
	t.Map, t.ID, t.If, t.Then = x.id, id, ifs(match, noneMatch), one.op[:]
	if ttl != "" {
		t.Then[0].TTL, err = time.ParseDuration(ttl)
		if err != nil || t.Then[0].TTL == 0 || x.r.Method != http.MethodPut {
			return nil, problem.Errorf(problem.BadRequest, "ttl is %q: it is for PUT, and whole seconds such as 30s or 10m, at most %ds", ttl, kv.MaxTTL/time.Second)
		}
	}
	return t, nil
}

const (
	keyIfMatch     = "If-Match"
	keyIfNoneMatch = "If-None-Match"

	// maxTags is how many ETags a condition may list.
	maxTags = 100
)

// conditions reads the conditions of a request on a key (RFC 9110 section 13.1). The ETag of
// an entry is the revision of its last write, in quotes.
func conditions(h http.Header, key string) (match, noneMatch *kv.Cond, err error) {
	// A weak tag never satisfies If-Match, which compares strongly.
	if match, err = tags(h, keyIfMatch, key, false); err == nil {
		noneMatch, err = tags(h, keyIfNoneMatch, key, true)
	}
	return match, noneMatch, err
}

// ifs lists the conditions that were given.
func ifs(conds ...*kv.Cond) (out []kv.Cond) {
	for _, c := range conds {
		if c != nil {
			out = append(out, *c)
		}
	}
	return out
}

// tags reads a header that is "*" or a list of entity tags. Tags that no entry can have are
// left out: such a list may be empty, and then no entry matches.
func tags(h http.Header, name, key string, weak bool) (*kv.Cond, error) {
	values, ok := h[name]
	if !ok {
		return nil, nil
	}
	excludes := name == keyIfNoneMatch
	rest := strings.TrimSpace(strings.Join(values, ","))
	if rest == "*" {
		c := kv.Exists(key)
		if excludes {
			c = kv.Absent(key)
		}
		return &c, nil
	}
	c := &kv.Cond{Key: key, Target: kv.TargetMod, Is: kv.Equal}
	if excludes {
		c.Is = kv.NotEqual
	}
	for n := 0; rest != ""; n++ {
		if n == maxTags {
			return nil, problem.Errorf(problem.BadRequest, "%s lists more than %d ETags", name, maxTags)
		}
		tag, isWeak, after, ok := cutTag(rest)
		if !ok {
			return nil, badTags(name, values)
		}
		if rev, err := kv.ParseRevision(tag); err == nil && rev > 0 && (weak || !isWeak) {
			c.Numbers = append(c.Numbers, uint64(rev))
		}
		rest = strings.TrimLeft(after, " \t")
		if rest != "" && rest[0] != ',' {
			return nil, badTags(name, values)
		}
		rest = strings.TrimLeft(rest, ", \t")
	}
	return c, nil
}

func badTags(name string, values []string) error {
	text := strings.Join(values, ",")
	return problem.Errorf(problem.BadRequest, "%s is %s: it is * or a list of ETags in double quotes, for example \"1042\"", name, kv.Quote(text))
}

// cutTag reads the entity tag that s begins with.
func cutTag(s string) (tag string, weak bool, rest string, ok bool) {
	s, weak = strings.CutPrefix(s, "W/")
	s, ok = strings.CutPrefix(s, `"`)
	if !ok {
		return "", weak, "", false
	}
	tag, rest, ok = strings.Cut(s, `"`)
	return tag, weak, rest, ok
}

func etag(r kv.Revision) string {
	var text [24]byte
	return string(append(strconv.AppendUint(append(text[:0], '"'), uint64(r), 10), '"'))
}
