package access

import (
	"cmp"
	"context"
	"fmt"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/logs"
)

// AuditKind is the value of the "audit" field, which is present in every audit log entry.
type AuditKind string

// Audit entry kinds. All but the first two are sampled per user.
const (
	AuditAdmin       AuditKind = "admin"
	auditBulkDelete  AuditKind = "bulk_delete"
	AuditAdminFailed AuditKind = "admin_failed"
	AuditBackup      AuditKind = "backup"
	auditDenied      AuditKind = "denied"
	auditLoginFailed AuditKind = "login_failed"
)

// maxAuditObject is the maximum length in bytes of an audit entry's object and reason.
const maxAuditObject = 256

// Audit starts an audit log entry for the request in ctx. The caller must finish it with Msg. A nil u logs nothing.
func (u *Users) Audit(ctx context.Context, kind AuditKind, action, object string) *zerolog.Event {
	if u == nil {
		return nil
	}
	o := contextOrigin(ctx)
	name := cmp.Or(o.claimedUser, o.user.name)
	e := u.Log.Warn().Str("audit", string(kind)).Str("user", name).Str("address", cmp.Or(o.client, o.remote)).
		Str("action", problem.Truncate(action, maxAuditObject)).Str("object", problem.Truncate(object, maxAuditObject))
	if o.client != "" {
		e.Str("via", o.remote)
	}
	if kind != AuditAdmin && kind != auditBulkDelete {
		e.Func(logs.Sampled("audit", string(kind), "user", name))
	}
	return e
}

// AuditDenial logs the request if err is an authentication or authorization failure. After a failed login, ctx should
// be the context returned by [Users.Login].
func (u *Users) AuditDenial(ctx context.Context, action, object string, err error) {
	kind, message := auditDenied, "request denied"
	if code := problem.CodeOf(err); code == problem.Unauthenticated {
		kind, message = auditLoginFailed, "login failed"
	} else if code != problem.Forbidden {
		return
	}
	u.Audit(ctx, kind, action, object).Str("reason", problem.Truncate(err.Error(), maxAuditObject)).Msg(message)
}

// AuditMap formats a map as the object of an audit entry.
func (u *Users) AuditMap(id protocol.MapID) string {
	if u == nil || u.MapName == nil {
		return "map"
	}
	return "map " + u.MapName(id)
}

// AuditTxn logs a transaction that deleted a key range or replaced all keys in a restore, or may have done so. res and
// err are its result. Only the process the client connected to calls it, because only that process knows the client's
// address.
//
// Each transaction produces a single entry, which reports what was deleted, and how to save the last revision that had it.
// The pages of a Redis collection do not count: they amount to a single key, and proxies delete them routinely. Neither
// does the eviction of a cache, which cannot be restored.
func (u *Users) AuditTxn(ctx context.Context, t *kv.Txn, res *kv.TxnResult, err error) {
	var changes bulkChanges
	if err == nil {
		changes.add(t, &res.Outcome)
	} else if code := problem.CodeOf(err); code == "" || code == problem.OutcomeUnknown {
		changes.add(t, nil)
	}

	var e *zerolog.Event
	message := "bulk deletion"
	switch {
	case changes.isRestore:
		e, message = u.Audit(ctx, AuditAdmin, "restore", u.AuditMap(t.Map)), "keys replaced by a restore"
	case changes.largest == nil:
		return
	default:
		e = u.Audit(ctx, auditBulkDelete, "delete", u.AuditMap(t.Map)+", "+describeDeletion(t, changes.largest))
	}

	if err != nil {
		e.Str("outcome", "unknown")
	} else if !changes.isRestore {
		e.Int("ranges", changes.ranges).Int("deleted", changes.keys).Bool("repeated", res.Duplicate)
		if changes.keys > 0 { // Otherwise the revision may be that of an earlier write.
			u.addUndo(e, t.Map, res.Revision-1)
		}
	}
	e.Msg(message)
}

// describeDeletion names the databases that t flushes, or else its largest range.
func describeDeletion(t *kv.Txn, largest *kv.Op) string {
	if databases := redisformat.DescribeFlush(t.Then); databases != "" && len(t.Else) == 0 {
		return databases
	}
	if largest.End == kv.PrefixEnd(largest.Key) {
		return "prefix " + kv.Quote(largest.Key)
	}
	return "from " + kv.Quote(largest.Key) + " to " + kv.Quote(largest.End)
}

// addUndo adds the last revision before a deletion to e, and the command that saves it. Map names need no shell quoting.
func (u *Users) addUndo(e *zerolog.Event, id protocol.MapID, at kv.Revision) {
	e.Stringer("undo_revision", at)
	if u != nil && u.MapName != nil {
		e.Str("save_command", fmt.Sprintf("understudy backup save undo.backup --map %s --revision %s", u.MapName(id), at))
	}
}

// bulkChanges summarizes a transaction's auditable operations.
type bulkChanges struct {
	isRestore    bool
	ranges, keys int
	largest      *kv.Op // the range with the most deleted keys
	largestKeys  int
}

// add adds the executed branch of t, or both branches if o is nil.
func (b *bulkChanges) add(t *kv.Txn, o *kv.Outcome) {
	if redisformat.IsCacheEviction(t) {
		return
	}

	for branch, ops := range [][]kv.Op{t.Then, t.Else} {
		if o != nil && o.Succeeded != (branch == 0) {
			continue
		}
		for i := range ops {
			var res kv.OpResult
			if o != nil {
				res = o.Op(i)
			}
			switch op := &ops[i]; {
			case op.Kind == kv.OpTxn && op.Txn != nil:
				b.add(op.Txn, res.Txn)
			case op.Kind == kv.OpRestore && op.Value != "" && kv.Step(op.Value[0]) == kv.StepSwap:
				b.isRestore = true
			case op.Kind == kv.OpDelete && op.End != "" && !redisformat.IsPageRange(op.Key, op.End):
				b.ranges, b.keys = b.ranges+1, b.keys+res.Count
				if b.largest == nil || res.Count > b.largestKeys {
					b.largest, b.largestKeys = op, res.Count
				}
			}
		}
	}
}
