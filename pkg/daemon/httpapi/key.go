package httpapi

import (
	"io"
	"net/http"
	"strconv"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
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

// revisionOf parses the revision that a read is to show; "" is 0, the present one.
func revisionOf(text string) (at kv.Revision, err error) {
	if text != "" {
		if at, err = kv.ParseRevision(text); err != nil || at == 0 {
			return 0, problem.Errorf(problem.BadRequest, "revision is %q: it is a number such as 1042", text)
		}
	}
	return at, nil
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

func (x *exchange) done() {
	x.status = http.StatusNoContent
	x.w.WriteHeader(x.status)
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

// write has a transaction carried out. A condition that failed is an error here.
func (x *exchange) write(t *kv.Txn) (*kv.TxnResult, error) {
	res, err := x.Service.Txn(x.r.Context(), t)
	if err != nil {
		return nil, err
	}
	x.stamp(&res.Header)
	h := x.w.Header()
	h[wire.HeaderCopies] = x.value(strconv.Itoa(res.Copies))
	if res.Repeated {
		h[wire.HeaderRepeated] = yes
	}
	if !res.Succeeded {
		return nil, problem.Errorf(problem.PreconditionFailed, "the condition of the request does not hold for key %s: read it again", kv.Quote(t.Then[0].Key))
	}
	return res, nil
}
