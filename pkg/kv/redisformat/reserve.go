package redisformat

import "understudy.example/pkg/kv"

// Below feature level 4, a transaction cannot have [kv.Txn.Reserve]. It claims the reserve by deleting one of these keys,
// which never exist.
const (
	HalfReserveKey  = ReservedPrefix + "reserve/half"
	WholeReserveKey = ReservedPrefix + "reserve/whole"
)

// ReserveClaim returns the operation that claims a share, which must not be [kv.NoReserve].
func ReserveClaim(share kv.ReserveShare) kv.Op {
	if share == kv.HalfReserve {
		return kv.Op{Kind: kv.OpDelete, Key: HalfReserveKey}
	}
	return kv.Op{Kind: kv.OpDelete, Key: WholeReserveKey}
}

// ReserveClaimIn returns the share of the first [ReserveClaim] among ops.
func ReserveClaimIn(ops []kv.Op) kv.ReserveShare {
	for i := range ops {
		switch op := &ops[i]; {
		case op.Kind != kv.OpDelete:
		case op.Key == WholeReserveKey:
			return kv.WholeReserve
		case op.Key == HalfReserveKey:
			return kv.HalfReserve
		}
	}
	return kv.NoReserve
}
