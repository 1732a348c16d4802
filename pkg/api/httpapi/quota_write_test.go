package httpapi

import (
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
)

// observedWrites calls before ahead of each transaction.
type observedWrites struct {
	kv.Service
	before func()
}

func (o observedWrites) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	o.before()
	return o.Service.Txn(ctx, t)
}

func TestQuota_ChargesEncodedWrite(t *testing.T) {
	f, value := newChargedFixture(t), strings.Repeat("v", 10_000)
	var charged int64
	f.Service = observedWrites{f.Service, func() { charged = f.ledger.Used(quota.Bytes) }}
	for _, r := range [][3]string{{"PUT", "/v1/kv/a", value}, {"PATCH", "/v1/state", `{"a":"` + value + `"}`}} {
		charged = 0
		f.do(r[0], r[1], r[2])
		require.GreaterOrEqual(t, charged, int64(2*len(value)), r[0])
	}
}
