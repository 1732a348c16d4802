package access

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

func TestAuditTxn_LogsExecutedRanges(t *testing.T) {
	prefix := func(p string) kv.Op { return kv.Op{Kind: kv.OpDelete, Key: p, End: kv.PrefixEnd(p)} }
	nested := &kv.Txn{
		Then: []kv.Op{{Kind: kv.OpDelete, Key: "single"}},
		Else: []kv.Op{prefix("a/"), {Kind: kv.OpTxn, Txn: &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: "b", End: "x"}}}}},
	}
	counts := []kv.OpResult{{Count: 1}, {Txn: &kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 7}}}}}
	restore := func(s kv.Step) *kv.Txn { return &kv.Txn{Then: []kv.Op{(&kv.Restore{Step: s, ID: 1}).Op()}} }
	for name, c := range map[string]struct {
		txn     *kv.Txn
		outcome kv.Outcome
		err     error
		want    string
	}{
		"other branch":  {nested, kv.Outcome{Succeeded: true}, nil, ""},
		"nested":        {nested, kv.Outcome{Ops: counts}, nil, `from \"b\" to \"x\"","ranges":2,"deleted":8`},
		"rejected":      {nested, kv.Outcome{}, problem.Errorf(problem.DiskFull, "full"), ""},
		"canceled":      {nested, kv.Outcome{}, context.Canceled, `prefix \"a/\"","outcome":"unknown"`},
		"staged":        {restore(kv.StepAdd), kv.Outcome{Succeeded: true}, nil, ""},
		"maybe swapped": {&kv.Txn{Then: restore(kv.StepSwap).Then, Else: restore(kv.StepAbort).Then}, kv.Outcome{}, context.Canceled, `"audit":"admin"`},
		"swapped":       {restore(kv.StepSwap), kv.Outcome{Succeeded: true}, nil, `"audit":"admin"`},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			u := &Users{Log: zerolog.New(&out)}
			u.AuditTxn(t.Context(), c.txn, &kv.TxnResult{Outcome: c.outcome}, c.err)
			require.Contains(t, out.String(), c.want)
			require.Equal(t, min(1, len(c.want)), strings.Count(out.String(), "\n"))
		})
	}
}

func auditDeletion(t *testing.T, key, end string, deleted int) string {
	t.Helper()
	var out strings.Builder
	outcome := kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: deleted}}}
	res := &kv.TxnResult{Revision: 8, Outcome: outcome}

	u := &Users{Log: zerolog.New(&out)}
	u.AuditTxn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: key, End: end}}}, res, nil)
	return out.String()
}

func TestAuditTxn_ReportsRevisionOnlyIfKeysWereDeleted(t *testing.T) {
	require.Contains(t, auditDeletion(t, "a", "b", 1), `"undo_revision":"7"`)
	require.NotContains(t, auditDeletion(t, "a", "b", 0), "undo_revision")
}

func TestAuditTxn_IgnoresPagesOfOneCollection(t *testing.T) {
	const id = "0123456789abcdef"
	for suffix, isAudited := range map[string]bool{
		"db0/page/" + id:             false,
		"db15/page/" + id + "/" + id: false,
		"db0/page/" + id[:15]:        true,
		"db0/page/":                  true,
		"db1/key/page/" + id:         true,
		"db1/":                       true,
	} {
		prefix := "understudy-redis/" + suffix
		require.Equal(t, isAudited, auditDeletion(t, prefix, kv.PrefixEnd(prefix), 1) != "", prefix)
		require.NotEmpty(t, auditDeletion(t, prefix, kv.NoEnd, 1), prefix)
	}
}

// auditInShop returns the entry for a transaction that deleted a key of the map shop in revision 8.
func auditInShop(t *testing.T, txn *kv.Txn) string {
	var out strings.Builder
	outcome := kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 1}}}

	u := &Users{Log: zerolog.New(&out), MapName: func(kv.MapID) string { return "shop" }}
	u.AuditTxn(t.Context(), txn, &kv.TxnResult{Revision: 8, Outcome: outcome}, nil)
	return out.String()
}

func TestAuditTxn_NamesFlushedDatabases(t *testing.T) {
	for want, ops := range map[string][]kv.Op{
		"all Redis databases": redisformat.FlushAllOps(),
		"Redis database 0":    redisformat.FlushOps(0),
		"Redis database 15":   redisformat.FlushOps(15),
	} {
		entry := auditInShop(t, &kv.Txn{Then: ops})
		require.Contains(t, entry, `"object":"map shop, `+want+`"`)
		require.Contains(t, entry, `"save_command":"understudy backup save undo.backup --map shop --revision 7"`)
	}
}

func TestAuditTxn_IgnoresOnlyGenuineEvictions(t *testing.T) {
	require.Empty(t, auditInShop(t, redisformat.CacheEviction(1, "100")))

	for name, forge := range map[string]func(*kv.Txn){
		"other database": func(txn *kv.Txn) { txn.Then = redisformat.FlushOps(2) },
		"other branch":   func(txn *kv.Txn) { txn.Else = txn.Then },
		"no limit":       func(txn *kv.Txn) { txn.If[0].Value = "0" },
		"other operator": func(txn *kv.Txn) { txn.If[0].Operator = kv.NotEqual },
		"other target":   func(txn *kv.Txn) { txn.If[0].Target = kv.TargetMod },
		"range":          func(txn *kv.Txn) { txn.If[0].End = kv.NoEnd },
	} {
		txn := redisformat.CacheEviction(1, "100")
		forge(txn)
		require.NotEmpty(t, auditInShop(t, txn), name)
	}
}

func TestAuditTxn_OrdinaryWriteDoesNotAllocate(t *testing.T) {
	u, ctx := &Users{Log: zerolog.New(new(strings.Builder))}, t.Context()
	txn, res := &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a"}}}, &kv.TxnResult{Succeeded: true}
	require.Zero(t, testing.AllocsPerRun(10, func() { u.AuditTxn(ctx, txn, res, nil) }))
}

func TestGuard_TrustsClientAddressOnlyFromMembers(t *testing.T) {
	for role, trusted := range map[Role]bool{RoleNode: true, RoleClient: false, "": false} {
		var out strings.Builder
		g := NewGuard()
		g.Users.Log = zerolog.New(&out)
		r := httptest.NewRequestWithContext(WithPeer(t.Context(), Peer{Encrypted: true, Role: role}), "GET", "/internal/raft", nil)
		r.Host = MemberHost
		r.Header.Set(headerClient, "elsewhere:1")
		g.Handler(http.NotFoundHandler()).ServeHTTP(httptest.NewRecorder(), r)
		require.Contains(t, out.String(), `"audit"`)
		require.Equal(t, trusted, strings.Contains(out.String(), "elsewhere"), role)
	}
}
