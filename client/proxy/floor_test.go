package proxy

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/testkit/fakemap"
)

var floorWrite = &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k"}}}

func TestFloorGuard_RejectsWritesUntilUpgradeIsFinalized(t *testing.T) {
	for _, level := range []protocol.FeatureLevel{0, protocol.MinLevel - 1} {
		m := fakemap.New("app1")
		m.SetLevel(level)
		guard := &floorGuard{Service: m}

		_, err := guard.Txn(t.Context(), floorWrite)
		require.Equal(t, errUpgradePending, err)
		require.False(t, resp.IsOutage(err), "the command would wait")

		res, err := guard.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "k"}}})
		require.NoError(t, err)
		require.Empty(t, res.Op(0).Entries)

		m.SetLevel(protocol.MinLevel)
		_, err = guard.Txn(t.Context(), floorWrite)
		require.NoError(t, err)
	}
}

func TestFloorGuard_AsksAgainOnlyAfterOutage(t *testing.T) {
	m := fakemap.New("app1")
	guard := &floorGuard{Service: m}

	var requests int
	var failure error
	m.Fail = func(*kv.Txn) error {
		requests++
		return failure
	}
	write := func(result error) error {
		failure = result
		_, err := guard.Txn(t.Context(), floorWrite)
		return err
	}

	require.NoError(t, write(nil))
	require.Error(t, write(problem.Errorf(problem.OutOfMemory, "full")))
	require.NoError(t, write(nil))
	require.Equal(t, 1+3, requests)

	// A node of the previous release takes over.
	m.SetLevel(protocol.MinLevel - 1)
	require.Error(t, write(problem.RetryLater(problem.Overloaded, "the offer is rejected")))
	require.Equal(t, errUpgradePending, write(nil))
}
