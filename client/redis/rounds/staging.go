package rounds

import (
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/transport/routing"
)

const (
	// A collection's new pages are staged if they exceed stageBytes, in transactions of that size. Staged pages need free
	// space until the commit, so a lower limit would keep workers from moving jobs in a full map.
	stageBytes = 2 << 20
	// overflowStageBytes replaces it for a large value, and is below the size of any. Other writes wait for one such
	// transaction, which takes 0.1 s for each hop at 100 Mbit/s.
	overflowStageBytes = 5 << 18
)

// stagedPages tracks the pages that a round has stored ahead of its commit. See [collection.Scope.GuardKey].
type stagedPages struct {
	mapClient
	scopes []collection.Scope
}

// addChanges makes t store the pages of changes, and stages those that do not fit.
func (s *stagedPages) addChanges(t *kv.Txn, changes []*executor.Change) error {
	// Repeating t's conditions ends the transfer as soon as it has a conflict. t checks them all in any case.
	validation := t.If[:min(len(t.If), MaxRoundKeys)]

	for i, change := range changes {
		staged, rest := splitPages(change)
		if len(staged) > 0 && i < len(changes)-1 { // Together, the rests could exceed t.
			staged = append(staged, rest)
			rest = nil
		}

		t.Then = append(append(t.Then, change.Ops...), rest...)
		if len(staged) == 0 {
			continue
		}

		scope := change.Scope
		t.If = append(t.If, kv.Exists(scope.GuardKey()))
		t.Then = append(t.Then, executor.OpsFor(kv.OpDelete, []string{scope.GuardKey(), scope.OwnerKey()})...)
		if isGuarded, err := s.stage(scope, staged, validation); !isGuarded {
			t.Then = executor.OpsFor(kv.OpDelete, []string{scope.GuardKey()}) // It cannot commit, but still places its intents.
			return err
		}
	}
	return nil
}

// splitPages returns the puts of a change's pages: those of full transactions, and the rest.
func splitPages(change *executor.Change) (full [][]kv.Op, rest []kv.Op) {
	limit := stageBytes
	if change.HasOverflow {
		limit = overflowStageBytes
	}

	bytes := 0
	for _, put := range change.Puts {
		if len(rest) > 0 && bytes+len(put.Value) > limit {
			full = append(full, rest)
			rest, bytes = nil, 0
		}

		rest = append(rest, put)
		bytes += kv.EntryCost + len(put.Key) + len(put.Value)
	}
	return full, rest
}

// stage sends each list of puts in a transaction. If validation fails or the guard expires, it returns false without an
// error. The guard is then gone permanently, so no root can adopt the incomplete pages.
func (s *stagedPages) stage(scope collection.Scope, puts [][]kv.Op, validation []kv.Cond) (isGuarded bool, _ error) {
	renewals := scope.GuardOps()
	for _, earlier := range s.scopes {
		renewals = append(renewals, executor.ConditionalOp(kv.Exists(earlier.GuardKey()), earlier.GuardOps()...))
	}

	conditions := validation
	for i, ops := range puts {
		t := &kv.Txn{Map: s.mapID, If: conditions, Then: append(ops, renewals...), Else: []kv.Op{discardOp(scope)}}
		if res, err := s.env.Txn(s.ctx, t); err != nil || !res.Succeeded {
			return false, err
		}

		if i == 0 {
			s.scopes = append(s.scopes, scope)
			conditions = append(slices.Clip(validation), kv.Exists(scope.GuardKey()))
		}
	}
	return true, nil
}

// discard deletes the staged pages that no commit has adopted, because they could keep a map full. If that fails, the
// sweeper finds them later.
func (s *stagedPages) discard() {
	for _, scope := range s.scopes {
		_, _ = s.env.Txn(routing.WithWantedFunc(s.ctx, nil), &kv.Txn{Map: s.mapID, Then: []kv.Op{discardOp(scope)}})
	}
}

func discardOp(scope collection.Scope) kv.Op {
	guard := scope.GuardKey()
	return executor.ConditionalOp(kv.Exists(guard), append(scope.DeleteOps(), kv.Op{Kind: kv.OpDelete, Key: guard})...)
}
