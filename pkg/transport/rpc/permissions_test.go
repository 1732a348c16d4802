package rpc

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
)

// The quota fits the encoded body, but not the decoded transaction.
func TestServer_RejectsUnauthorizedWriteBeforeDecoding(t *testing.T) {
	withMembers(t, func(t *testing.T, f *fixture, userCtx func(string) context.Context) {
		f.server.services.Users.Set(protocol.Users{Version: 2, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermRead)}}})
		other := f.serverLedger.Charge(userCtx("ann"))
		other.Overdraw(quota.Bytes, 28<<20-100<<10)
		defer other.Release()

		_, err := f.Txn(userCtx("ann"), &kv.Txn{Then: []kv.Op{{Kind: kv.OpTxn, Txn: readTxn(1)}}})
		require.NoError(t, err)
		last, nested := readTxn(2000), readTxn(2000)
		last.Then[1999].Kind = kv.OpPut
		nested.Else = []kv.Op{{Kind: kv.OpTxn, Txn: putTxn("k", "v")}}
		for _, txn := range []*kv.Txn{last, nested} {
			_, err := f.Txn(userCtx("ann"), txn)
			require.Equal(t, problem.Forbidden, problem.CodeOf(err), err)
		}
	})
}
