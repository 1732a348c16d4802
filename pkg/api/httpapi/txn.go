package httpapi

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
)

// postTxn handles POST for [PathTxn]. It applies all changes in the body if all its conditions hold.
func (e *exchange) postTxn() error {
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
	t, err := kv.ParseTxn(body)
	if err != nil {
		return err
	}
	t.Map, t.ID = e.mapID, id
	res, err := e.write(t)
	if err != nil {
		return err
	}

	switch {
	case !slices.ContainsFunc(t.Then, func(op kv.Op) bool { return op.Increment }):
		e.sendNoContent()
	case res.Truncated: // The write was a retry, and the deduplication cache did not retain the sums.
		e.sendJSON([]byte("{}"))
	default:
		e.sendSums(t.Then, &res.Outcome)
	}
	return nil
}

// sendSums writes the new value of each key that ops incremented.
func (e *exchange) sendSums(ops []kv.Op, outcome *kv.Outcome) {
	out := newJSONWriter(e.w)
	out.writeRaw(`{"values":{`)

	separator := ""
	for i := range ops {
		if !ops[i].Increment {
			continue
		}
		out.writeRaw(separator)
		out.writeString(kv.KeyText(ops[i].Key))
		out.writeRaw(":")
		out.writeString(strconv.FormatInt(outcome.Op(i).Number, 10))
		separator = ","
	}

	out.writeRaw("}}")
	out.finish(jsonContentType)
}

// deletePrefix handles DELETE for [PathKeys]. It deletes all keys with a prefix in one transaction.
func (e *exchange) deletePrefix() error {
	q, err := parseQuery(e.r, "prefix", "yes")
	if err != nil {
		return err
	}
	op := kv.Op{Kind: kv.OpDelete}
	if op.Key, op.End, err = prefixRange(q["prefix"]); err != nil {
		return err
	}
	if err := checkConfirmed(q, e.mapName()); err != nil {
		return err
	}
	id, err := parseMultiKeyWrite(e.r)
	if err != nil {
		return err
	}
	res, err := e.write(&kv.Txn{Map: e.mapID, ID: id, Then: []kv.Op{op}})
	if err != nil {
		return err
	}
	if res.Truncated { // The write was a retry, and the deduplication cache did not retain the count.
		e.sendJSON([]byte("{}"))
		return nil
	}
	e.sendJSON(fmt.Appendf(nil, `{"deleted":%d}`, res.Op(0).Count))
	return nil
}

// checkConfirmed requires the "yes" parameter to repeat the prefix being deleted. An empty prefix must be confirmed
// with the map name, or "?prefix=$P&yes=$P" would delete every key when the variable is unset.
func checkConfirmed(q map[string]string, mapName string) error {
	switch prefix, ok := q["prefix"]; {
	case !ok:
		return problem.Errorf(problem.BadRequest,
			"no keys specified: delete one key at kv/KEY, or a prefix at kv?prefix=PREFIX&yes=PREFIX")
	case prefix == "" && q["yes"] != mapName:
		return problem.Errorf(problem.BadRequest,
			"an empty prefix deletes all keys of map %[1]s: confirm that with yes=%[1]s", mapName)
	case prefix != "" && q["yes"] != prefix:
		return problem.Errorf(problem.BadRequest,
			"this deletes all keys that begin with %s: repeat the prefix in the parameter yes", kv.Quote(prefix))
	}
	return nil
}

// parseMultiKeyWrite is [parseWriteID] for paths that do not identify a key. It rejects conditional headers, which
// would have no effect.
func parseMultiKeyWrite(r *http.Request) (kv.ID, error) {
	if len(r.Header[headerIfMatch]) > 0 || len(r.Header[headerIfNoneMatch]) > 0 {
		return kv.ID{}, problem.Errorf(problem.BadRequest,
			`conditional headers apply to a single key: use PUT or DELETE of %sKEY with %s or %s, or "if" in the body of POST %s`,
			keyPrefix, headerIfMatch, headerIfNoneMatch, PathTxn)
	}
	return parseWriteID(r)
}
