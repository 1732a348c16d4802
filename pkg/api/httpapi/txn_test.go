package httpapi

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

func TestTxn_IsAtomic(t *testing.T) {
	const move = `{"if": [{"key": "waiting", "etag": "\"2\""}, {"key": "running", "exists": false}],
		"then": [{"key": "waiting", "delete": true}, {"key": "running", "value": "job"}]}`
	f := newFixture(t, "waiting", "job", "running", "other")
	requireError(t, f.do("POST", "/v1/txn", move), http.StatusPreconditionFailed, problem.PreconditionFailed, "nothing was changed")
	require.Equal(t, map[string]string{"waiting": "job", "running": "other"}, f.content())

	f.do("DELETE", "/v1/kv/running", "")
	w := f.do("POST", "/v1/txn", move)
	require.Equal(t, http.StatusNoContent, w.Code, w.Body)
	require.Equal(t, map[string]string{"running": "job"}, f.content())
	require.Equal(t, `"`+w.Header().Get(wire.HeaderRevision)+`"`, f.do("GET", "/v1/kv/running", "").Header().Get("ETag"))
}

func TestDeletePrefix(t *testing.T) {
	f := newFixture(t, "a", "1", "a/1", "1", "a/2", "1", "a0", "1", "\xff\xff", "1")
	for query, detail := range map[string]string{
		"":                         "no keys specified",
		"?yes=default":             "no keys specified",
		"?prefix=a/":               "repeat the prefix",
		"?prefix=a/&yes=a":         "repeat the prefix",
		"?prefix=a/&yes=default":   "repeat the prefix",
		"?prefix=&yes=":            "yes=default",
		"?prefix=a&yes=a&limit=1":  `parameter "limit"`,
		"?prefix=a&prefix=b&yes=a": "duplicate query parameter",
	} {
		requireError(t, f.do("DELETE", "/v1/kv"+query, ""), http.StatusBadRequest, problem.BadRequest, detail)
	}
	require.Empty(t, f.writes)
	require.JSONEq(t, `{"deleted":2}`, f.do("DELETE", "/v1/kv?prefix=a/&yes=a/", "").Body.String())
	require.JSONEq(t, `{"deleted":0}`, f.do("DELETE", "/v1/kv?prefix=a/&yes=a/", "").Body.String())
	require.JSONEq(t, `{"deleted":1}`, f.do("DELETE", "/v1/kv?prefix=%FF&yes=%FF", "").Body.String())
	require.Equal(t, map[string]string{"a": "1", "a0": "1"}, f.content())
	for range 2 {
		require.JSONEq(t, `{"deleted":2}`, f.do("DELETE", "/v1/kv?prefix=&yes=default", "", "Idempotency-Key: all").Body.String())
		require.Empty(t, f.content())
	}
}

// truncatedService simulates a retried write whose cached response was truncated to its outcome.
type truncatedService struct{ kv.Service }

func (truncatedService) Txn(context.Context, *kv.Txn) (*kv.TxnResult, error) {
	return &kv.TxnResult{Succeeded: true, Truncated: true, Duplicate: true}, nil
}

func TestDeletePrefix_OmitsTruncatedCount(t *testing.T) {
	f := newFixture(t)
	f.api.Service = truncatedService{}
	require.JSONEq(t, `{}`, f.do("DELETE", "/v1/kv?prefix=a&yes=a", "").Body.String())
}

func TestMultiKeyWrite_NamedMap(t *testing.T) {
	f := newFixture(t)
	f.api.ResolveMap = func(string) (protocol.MapID, error) { return 7, nil }
	requireError(t, f.do("DELETE", "/v1/maps/orders/kv?prefix=&yes=default", ""), http.StatusBadRequest, problem.BadRequest, "yes=orders")
	for _, r := range [][3]string{
		{"POST", "/v1/maps/orders/txn", `{"then":[{"key":"a","value":"1"}]}`},
		{"DELETE", "/v1/maps/orders/kv?prefix=&yes=orders"},
	} {
		f.writes = nil
		requireError(t, f.do(r[0], r[1], r[2], `If-Match: "2"`), http.StatusBadRequest, problem.BadRequest, "conditional headers apply to a single key")
		requireError(t, f.do(r[0], r[1], r[2], "Idempotency-Key: "), http.StatusBadRequest, problem.BadRequest, "must be 1 to 64")
		f.do(r[0], r[1], r[2])
		require.Len(t, f.writes, 1)
		require.EqualValues(t, 7, f.writes[0].Map)
	}
}

func TestMultiKeyWrite_ChecksPermissionBeforeReadingBody(t *testing.T) {
	f := newFixture(t, "a", "1")
	password, hash := access.NewPassword("eve")
	f.api.Users = new(access.Users)
	f.api.Users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "eve", Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{hash}}}})
	ctx, err := f.api.Users.Login(access.WithPeer(t.Context(), access.Peer{Encrypted: true}), access.Authorization("eve", password))
	require.NoError(t, err)
	for method, target := range map[string]string{"POST": "/v1/txn", "DELETE": "/v1/kv?prefix=a&yes=a"} {
		r := chunked(t, method, target, iotest.ErrReader(errors.New("unexpected body read")))
		requireError(t, f.send(r.WithContext(ctx)), http.StatusForbidden, problem.Forbidden, "eve")
	}
	require.Empty(t, f.writes)
}

func TestTxn_ChargedBeforeDecoding(t *testing.T) {
	f := newChargedFixture(t)
	body := `{"if":[` + strings.Repeat(`{"key":"a","exists":false},`, 10_000) + `not JSON`
	requireError(t, f.do("POST", "/v1/txn", body), http.StatusRequestEntityTooLarge, problem.TooLarge, "split it into smaller requests")
	require.Zero(t, f.ledger.Used(quota.Bytes))
}

func TestMultiKeyWrite_Limits(t *testing.T) {
	txn := func(condition, change string) [3]string {
		return [3]string{"POST", "/v1/txn", `{"if":[` + condition + `],"then":[` + change + `]}`}
	}
	text := func(n int) string { return `"` + strings.Repeat("x", n) + `"` }
	const change = `{"key":"a","delete":true}`
	for _, c := range []struct {
		limit   int
		request func(n int) [3]string
		detail  string
	}{
		{kv.MaxKey, func(n int) [3]string { return txn("", `{"value":"","key":`+text(n)+`}`) }, "limit 8192"},
		{kv.MaxKey, func(n int) [3]string { return txn(`{"exists":false,"key":`+text(n)+`}`, change) }, "limit 8192"},
		{kv.MaxValue, func(n int) [3]string { return txn("", `{"key":"a","value":`+text(n)+`}`) }, "limit 1572864"},
		{kv.MaxValue, func(n int) [3]string { return txn(`{"key":"a","value":`+text(n)+`}`, change) }, "limit 1572864"},
		{kv.MaxTxn, func(n int) [3]string { return txn(strings.Repeat(" ", n-len(txn("", change)[2])), change) }, "exceeds 8388608 bytes"},
		{kv.MaxKey, func(n int) [3]string {
			prefix := strings.Repeat("x", n)
			return [3]string{"DELETE", "/v1/kv?prefix=" + prefix + "&yes=" + prefix}
		}, "limit 8192"},
	} {
		f := newFixture(t)
		f.err = errors.New("request reached the map")
		for n, detail := range map[int]string{c.limit - 1: f.err.Error(), c.limit: f.err.Error(), c.limit + 1: c.detail} {
			r := c.request(n)
			require.Contains(t, f.do(r[0], r[1], r[2]).Body.String(), detail)
		}
		require.Len(t, f.writes, 2)
	}
}
