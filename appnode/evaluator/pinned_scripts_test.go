package evaluator

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/offer"
)

// Compiled code is many times larger than its text, and a queued request keeps it even after the cache has evicted it.
func TestPrepare_LimitsMemoryOfPinnedScripts(t *testing.T) {
	o := offer.Offer{Release: "r"}
	for i := range 16 {
		o.Scripts = append(o.Scripts, fmt.Sprint("--", i, "\n", strings.Repeat("a=function()end ", 200)))
	}

	txn := &kv.Txn{Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}
	request, err := NewNode(Options{Release: "r"}).Prepare(txn, func() error { return nil })
	require.NoError(t, err)

	var pinned int64
	for _, script := range request.scripts {
		pinned += script.Memory()
	}
	require.Positive(t, pinned)
	require.LessOrEqual(t, pinned, int64(256<<10))
}
